"""Builds the description in ``engine.schedule`` under an asynchronous rule."""

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from wavelet.engine.runner.describing import SECOND_WAVE
from wavelet.waves.schedules import Optimization, Schedule

IN_TURN = (
    "the waves run one after the other, because NCCL needs one order of all collectives: set "
    "NCCL_LAUNCH_ORDER_IMPLICIT=1 before the process group is made, which needs NCCL 2.26 or later"
)
_WHAT_OVERLAPS = {
    "backward": "each forward runs beside another wave's backward",
    "exchange": "one wave computes while another exchanges and updates",
}
_NOTHING_TO_HIDE = "the waves take turns with all threads, since there is no other rank to wait for"
_WITHIN_BATCH = "a second wave runs only within each batch"
_SECOND_WAVE = Optimization(SECOND_WAVE, is_on=True)


class PartSchedule(NamedTuple):
    """The schedule of one part of a batch, whether a runner has computed it, and why else it was not staggered."""

    schedule: Schedule
    is_computed: bool
    obstacle: str


def describe(rule: Schedule, parts: Sequence[PartSchedule], *, has_ranks: bool, is_serialized: bool) -> Schedule:
    """Return the rule's own schedule, ``rule``, completed with the details of how the last batch's ``parts`` ran.

    ``is_serialized`` says that the backend makes each forward wait for all earlier collectives.
    """
    if not parts:
        return rule
    schedules = [part.schedule for part in parts]
    overlap = "exchange" if any(part.is_computed or part.obstacle for part in parts) else "backward"
    clause = _WHAT_OVERLAPS[overlap]
    if rule.waves == 1:
        overlap, clause = "", ""
    elif is_serialized:
        overlap, clause = "", IN_TURN
    elif overlap == "exchange" and not has_ranks:
        clause = _NOTHING_TO_HIDE
    optimizations = schedules[-1].optimizations
    takes_turns = clause in (IN_TURN, _NOTHING_TO_HIDE)
    if takes_turns and _SECOND_WAVE in optimizations:  # A runner's entry is about a second wave within its own batch.
        clause = f"{clause}; {_WITHIN_BATCH}"
    elif rule.waves > 1:
        second_wave = _SECOND_WAVE._replace(is_on=False, cause=clause) if takes_turns else _SECOND_WAVE
        optimizations = (*(entry for entry in optimizations if entry.name != SECOND_WAVE), second_wave)
    findings = (finding for schedule in schedules for finding in schedule.reason.split("; "))
    obstacles = (part.obstacle for part in parts)
    return replace(
        rule,
        microbatches=max(rule.microbatches, sum(schedule.microbatches for schedule in schedules)),
        trimmed=any(schedule.trimmed for schedule in schedules),
        kept=fmean(schedule.kept for schedule in schedules),
        computed=fmean(schedule.computed for schedule in schedules),
        rewritten=tuple(sorted({name for schedule in schedules for name in schedule.rewritten})),
        optimizations=optimizations,
        overlap=overlap,
        reason="; ".join(dict.fromkeys(filter(None, (rule.reason, clause, *obstacles, *findings)))),
    )
