"""Builds the description in ``engine.schedule`` under an asynchronous rule."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from wavelet.decisions.refusal import Feature
from wavelet.waves.schedules import Optimization, Schedule

IN_TURN = (
    "the waves run one after the other, because NCCL needs one order of all collectives: set "
    "NCCL_LAUNCH_ORDER_IMPLICIT=1 before the process group is made, which needs NCCL 2.26 or later"
)
_WHAT_OVERLAPS = {
    "backward": "each forward runs beside another wave's backward",
    "exchange": "one wave computes while another exchanges and updates",
}
_UPDATE_WAITS = (
    "one wave computes while another exchanges, whose update waits for that batch because it runs a hook or an "
    "optimizer that is not torch's"
)
_NOTHING_TO_HIDE = "the waves take turns with all threads, since there is no other rank to wait for"
_WITHIN_BATCH = "a second wave runs only within each batch"
_SECOND_WAVE = Optimization(Feature.SECOND_WAVE.value, is_on=True)


class PartSchedule(NamedTuple):
    """The schedule of one part of a batch, and whether its gradient was already computed on the caller's thread."""

    schedule: Schedule
    is_computed: bool


def describe(
    rule: Schedule, parts: Sequence[PartSchedule], *, has_ranks: bool, is_serialized: bool, has_hooks: bool
) -> Schedule:
    """Return the rule's own schedule, ``rule``, completed with the details of how the last batch's ``parts`` ran.

    ``is_serialized`` says that the backend makes each forward wait for all earlier collectives, and ``has_hooks`` that
    an update runs the user's code, such as an optimizer hook, and so must wait while a runner calls the loss.
    """
    if not parts:
        return rule
    schedules = [part.schedule for part in parts]
    overlap = "exchange" if any(part.is_computed for part in parts) else "backward"
    clause = _WHAT_OVERLAPS[overlap]
    if rule.waves == 1:
        overlap, clause = "", ""
    elif is_serialized:
        overlap, clause = "", IN_TURN
    elif overlap == "exchange" and not has_ranks:
        clause = _NOTHING_TO_HIDE
    elif overlap == "exchange" and has_hooks:
        clause = _UPDATE_WAITS
    optimizations = schedules[-1].optimizations
    takes_turns = clause in (IN_TURN, _NOTHING_TO_HIDE)
    if takes_turns and _SECOND_WAVE in optimizations:  # A runner's entry is about a second wave within its own batch.
        clause = f"{clause}; {_WITHIN_BATCH}"
    elif rule.waves > 1:
        second_wave = _SECOND_WAVE._replace(is_on=False, cause=clause) if takes_turns else _SECOND_WAVE
        optimizations = tuple(second_wave if entry.name == second_wave.name else entry for entry in optimizations)
    findings = (finding for schedule in schedules for finding in schedule.reason.split("; "))
    return replace(
        rule,
        microbatches=max(rule.microbatches, sum(schedule.microbatches for schedule in schedules)),
        trimmed=any(schedule.trimmed for schedule in schedules),
        kept=fmean(schedule.kept for schedule in schedules),
        computed=fmean(schedule.computed for schedule in schedules),
        rewritten=tuple(sorted({name for schedule in schedules for name in schedule.rewritten})),
        audit=schedules[-1].audit,
        optimizations=optimizations,
        overlap=overlap,
        reason="; ".join(dict.fromkeys(filter(None, (rule.reason, clause, *findings)))),
    )
