"""Describes how a batch has run, as `engine.schedule`."""

from collections import Counter
from dataclasses import replace
from typing import NamedTuple

import torch

from wavelet.engine.common.options import Options
from wavelet.engine.runner.choice import BatchChoice
from wavelet.tape.savings import Savings
from wavelet.waves import schedules
from wavelet.waves.schedules import Optimization, Schedule
from wavelet.waves.schedules.whole import whole_batch

MICROBATCHES, TRIMMING, SECOND_WAVE, OVERLAP = "microbatches", "trimming", "a second wave", "overlapping batches"
PLAIN_BY_OPTIONS = "the options ask for the plain loop's forward"
_NOT_ASKED = Optimization(MICROBATCHES, False, "they were not asked for", "To save memory, pass microbatches='auto'.")


class BatchOutcome(NamedTuple):
    """What is kept of a batch. It holds no tensor.

    Args:
        schedule: The order in which the batch has run. Its ``reason`` says why microbatches have had only one wave.
        savings: The counts of the tape, or None if torch has run the models alone.
        unsplit: Why the batch has stayed whole in spite of a request, or was split without a passed check.
        untrimmed: Why microbatches have kept their padding, if trimming was tried.
        notes: Further clauses for the user.
        entries: Further lines for `Schedule.explain`.
    """

    schedule: Schedule
    savings: Savings | None
    unsplit: str = ""
    untrimmed: str = ""
    notes: tuple[str, ...] = ()
    entries: tuple[Optimization, ...] = ()

    @classmethod
    def of(cls, choice: BatchChoice, savings: Savings, obstacle: str) -> BatchOutcome:
        """Summarize a batch. ``obstacle`` is the reason why it has run in one wave although more were planned."""
        split, schedule, notes = choice.split, choice.schedule, choice.notes
        if obstacle:
            is_joined = schedule.name == "layer by layer"  # whose backwards stay joined
            in_one_wave = schedule if is_joined else schedules.serial(schedule.microbatches, torch.get_num_threads())
            schedule = replace(in_one_wave, waves=1, reason=obstacle)
        if split.sides:
            schedule = replace(schedule, trimmed=True, kept=split.kept)
        if choice.inside is not None and choice.inside.ran:
            schedule = choice.inside.schedule()
            notes += (f"the budget needs microbatches inside {choice.inside.describe()}",)
        if choice.unskipped and savings.unskipped:  # the tape knows only that its switch is off
            savings.unskipped = Counter({choice.unskipped: savings.unskipped.total()})
        untrimmed = "" if split.finding is None else split.finding.untrimmed
        return cls(schedule, None if choice.switches is None else savings, split.reason, untrimmed, notes)


def describe(outcome: BatchOutcome, options: Options) -> Schedule:
    """Return the schedule of a batch, with what it has saved and why not more."""
    schedule = outcome.schedule
    if outcome.savings is not None:
        forwards = whole_batch(outcome.savings)
    elif options.tuning.switches is None:
        forwards = Schedule("serial", reason=PLAIN_BY_OPTIONS if schedule.name == "serial" else "")
    else:
        forwards = Schedule("serial", reason="the model is compiled" if options.compile else "")
    one_wave = schedule.reason and f"there is one wave because {schedule.reason}"
    clauses = forwards.reason, outcome.unsplit, one_wave, *outcome.notes
    return replace(
        schedule,
        trimmed=schedule.trimmed or forwards.trimmed,
        computed=forwards.computed,
        rewritten=forwards.rewritten,
        reason="; ".join(filter(None, clauses)),
        optimizations=(*forwards.optimizations, *_of_microbatches(outcome), *outcome.entries),
    )


def _of_microbatches(outcome: BatchOutcome) -> list[Optimization]:
    schedule = outcome.schedule
    if schedule.microbatches == 1:
        return [Optimization(MICROBATCHES, False, outcome.unsplit) if outcome.unsplit else _NOT_ASKED]
    entries = [Optimization(MICROBATCHES, is_on=True)]
    if schedule.trimmed or outcome.untrimmed:
        entries.append(Optimization(TRIMMING, schedule.trimmed, outcome.untrimmed))
    if schedule.waves > 1 or schedule.reason:
        entries.append(Optimization(SECOND_WAVE, schedule.waves > 1, schedule.reason))
    return entries
