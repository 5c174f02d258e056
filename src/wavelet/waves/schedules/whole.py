"""Describes a batch whose code has run once, on optimized models."""

from wavelet.tape.causes import AGAINST_REPLAYS
from wavelet.tape.savings import Savings
from wavelet.waves.schedules.optimizations import Optimization
from wavelet.waves.schedules.schedule import Schedule

_NO_MODEL = "no model was called outside of compiled code, an engine or another optimized forward"


def whole_batch(savings: Savings) -> Schedule:
    """Return the schedule of a batch with these counts."""
    skips = savings.computed < 1
    causes = [f"the padding was computed for {cause}" for cause in savings.replays]
    if not skips:
        causes += savings.unskipped or savings.without_programs
    if not savings.forwards:  # beside an optimized model, a small head is no loss
        causes += savings.unoptimized or [_NO_MODEL]
    reason = "; ".join(causes)
    listed = [Optimization(name, is_on=True) for name in savings.kernels]
    if skips or reason:
        remedy = AGAINST_REPLAYS if savings.replays else ""
        listed.insert(0, Optimization("skipping", True) if skips else Optimization("skipping", False, reason, remedy))
    return Schedule(
        "serial",
        trimmed=skips,
        reason=reason,
        computed=savings.computed,
        rewritten=tuple(savings.kernels),
        optimizations=tuple(listed),
    )
