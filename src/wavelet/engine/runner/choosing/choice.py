"""The plan for one attempt at a batch, and the shortcuts by which batches with nothing to gain skip the planning."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import lru_cache
from types import MappingProxyType
from typing import Any, NamedTuple

import torch

from wavelet.decisions.refusal import Feature, Refusal, refusal_from_state, refusal_to_state
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.features.interface import AttemptFeature, Rerun
from wavelet.engine.runner.features.microbatches import Microbatches
from wavelet.model.program import Program
from wavelet.optimizations.ledger import Ledger
from wavelet.optimizations.microbatches.split import Split
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.safety.checks.history import next_look
from wavelet.safety.checks.operator_observer import BeforeCall
from wavelet.waves import schedules
from wavelet.waves.progress_events import Watcher
from wavelet.waves.schedules import Schedule
from wavelet.waves.turns import Turns

MAX_KINDS = 64
"""The most kinds of batch that are remembered. Otherwise a batch with a unique string would be checked every time."""


def _unwatched(index: int, turns: Turns) -> AbstractContextManager[Watcher]:
    return nullcontext(Watcher())


@lru_cache
def _plain_schedule(threads: int, reason: str) -> Schedule:
    """Return a cached schedule with its reason. Copying one at every batch would cost a tiny model 1% of its step."""
    return replace(schedules.serial(1, threads), reason=reason)


class BatchChoice(NamedTuple):
    """The work of one attempt, and its features.

    Args:
        split: The microbatches, or the whole batch.
        schedule: The order of the forwards and backwards.
        verdict: The gradient check's verdict on this kind of batch; None if none is needed.
        features: Everything in which the attempt differs from the plain loop, from the innermost feature on.
        watch: A function that returns the context for a microbatch's forward, which yields the watcher of its backward.
        prepare: A function to call before each forward.
        room: The bytes that a budget leaves to an audit's plain loop; None without a budget.
        program: The record to which the forwards add the code that they call, if the batch is subject to audits.
        refuses_new_program: Whether the attempt is abandoned, and audited first, if a forward calls new code.
        is_shortcut: Whether `shortcut` has made this choice, so that its schedule is already final.
        before_call: A callback for each operator call in the forward, if the forward overlaps another batch's backward.
        is_bounded: Whether the attempt must take no more memory than a budget has measured for it.
        refusals: The reasons against parts of the fast path or a second wave, beyond the reason against splitting.
    """

    split: Split
    schedule: Schedule
    verdict: Verdict | None = None
    features: tuple[AttemptFeature, ...] = ()
    watch: Callable[[int, Turns], AbstractContextManager[Watcher]] = _unwatched
    prepare: Callable[[], None] | None = None
    room: int | None = None
    program: Program | None = None
    refuses_new_program: bool = False
    is_shortcut: bool = False
    before_call: BeforeCall | None = None
    is_bounded: bool = False
    refusals: Mapping[Feature, Refusal] = MappingProxyType({})

    @classmethod
    def plain(cls, batch: Any, refusal: Refusal) -> BatchChoice:
        """Return the choice to run a batch as the plain loop does, for the given reason."""
        return cls(Split.whole(batch, refusal), schedules.serial(1, torch.get_num_threads()))

    @classmethod
    def shortcut(cls, batch: Any, refusal: Refusal) -> BatchChoice:
        """Like `plain`, for a choice to which no feature or note will be added later."""
        schedule = _plain_schedule(torch.get_num_threads(), refusal.text)
        return cls(Split.whole(batch, refusal), schedule, is_shortcut=True)

    @property
    def is_checked_split(self) -> bool:
        """Whether a check has allowed the microbatches, each of which is then verified."""
        return self.split.verdict is not None

    @property
    def is_overlapped(self) -> bool:
        """Whether the batch is one of several whole batches that share one gradient, and are undone together."""
        return self.before_call is not None

    @property
    def is_verified(self) -> bool:
        """Whether each forward is verified, and may be stopped at any point to be repeated in another way."""
        return any(feature.is_verified for feature in self.features)

    @property
    def changes_forward(self) -> bool:
        """Whether any feature does more than reorder the backward."""
        return any(feature.changes_forward for feature in self.features)

    @property
    def omits_padding(self) -> bool:
        """Whether any feature may trim or skip padding."""
        return any(feature.omits_padding for feature in self.features)

    @property
    def awaits_whole_batch(self) -> bool:
        """Whether a check has left its comparison of the whole batch to the audit, which must therefore run first."""
        return any(feature.awaits_whole_batch() for feature in self.features)

    @property
    def skips(self) -> bool:
        """Whether any feature skips tokens."""
        return self.skipper is not None

    @property
    def skipper(self) -> Feature | None:
        """The feature that skips tokens, or None. It is at fault if a result depends on the stand-ins."""
        return next((feature.name for feature in self.features if feature.skips), None)

    @property
    def ledger(self) -> Ledger | None:
        """The record of the rewritten operators, or None if the attempt rewrites none."""
        return next((feature.ledger for feature in self.features if feature.ledger is not None), None)

    def parts(self) -> list[Feature]:
        """Return what the attempt can give up, starting with the parts that no other needs and that gain the least."""
        return [part for feature in self.features for part in feature.parts()]

    def with_split(self, split: Split) -> BatchChoice:
        """Return this choice for other samples, or for other microbatches of the same samples."""
        features = (Microbatches.of(split) if type(feature) is Microbatches else feature for feature in self.features)
        return self._replace(split=split, features=tuple(filter(None, features)))

    def for_rerun(self, rerun: Rerun) -> BatchChoice:
        """Return this choice with fresh copies of its features, for another run of the batch."""
        return self._replace(features=tuple(feature.for_rerun(rerun) for feature in self.features))

    def forget_checks(self) -> None:
        """Have the features checked again, as if for the first time."""
        for feature in self.features:
            feature.forget_checks()

    def conclude(self, obstacle: Refusal | None, *, awaits_audit: bool) -> Schedule:
        """Tell the verdicts that the batch was committed, and return the schedule in which it really ran.

        ``obstacle`` is the reason why it ran in one wave although more were planned, or None. ``awaits_audit`` says
        that some features were off because they have not been audited yet. The features then do not learn from this
        batch at which sizes they are useful.
        """
        if self.is_shortcut:
            return self.schedule
        if self.verdict is not None:
            self.verdict.count_batch(was_split=self.is_checked_split)
            if obstacle is not None and self.schedule.microbatches == 1:
                self.verdict.note_obstacle(obstacle)
        schedule = replace(self.schedule, reason=self.split.reason)
        if obstacle is not None:
            schedule = _in_one_wave(schedule, obstacle)
        elements = 0 if awaits_audit else self.split.elements()
        for feature in self.features:
            schedule = feature.conclude(schedule, elements)
        return schedule


def _in_one_wave(schedule: Schedule, obstacle: Refusal) -> Schedule:
    reason = schedule.reason
    if schedule.microbatches > 1:
        reason += f"; there is one wave because {obstacle.text}"
    if schedule.name != "layer by layer":  # whose backwards stay joined
        schedule = schedules.serial(schedule.microbatches, torch.get_num_threads())
    return replace(schedule, waves=1, reason=reason)


class _Shortcut(NamedTuple):
    """How many more batches of one structure, and of how many elements at most, run plainly, and why."""

    batches_left: int
    max_elements: int
    refusal: Refusal


class Shortcuts:
    """Remembers the structures of the batches that have had nothing to gain."""

    def __init__(self) -> None:
        self._shortcuts: dict[str, _Shortcut] = {}

    def take(self, context: BatchContext) -> Refusal | None:
        """Return why a batch runs plainly, or None if it needs a closer look."""
        key = str(context.structure)
        shortcut = self._shortcuts.get(key)
        if shortcut is None or not shortcut.batches_left or context.elements > shortcut.max_elements:
            return None
        self._shortcuts[key] = _Shortcut(shortcut.batches_left - 1, shortcut.max_elements, shortcut.refusal)
        return shortcut.refusal

    def add(self, context: BatchContext, refusal: Refusal) -> None:
        """Let the next batches like this one, and no larger, run plainly too."""
        if len(self._shortcuts) < MAX_KINDS:
            num_batches = next_look(context.number) - context.number - 1
            self._shortcuts[str(context.structure)] = _Shortcut(num_batches, context.elements, refusal)

    def clear(self) -> None:
        """Give the next batch of each structure a closer look."""
        self._shortcuts.clear()

    def state_dict(self) -> dict[str, Any]:
        """Return the shortcuts as plain Python values."""
        return {
            key: (shortcut.batches_left, shortcut.max_elements, refusal_to_state(shortcut.refusal))
            for key, shortcut in self._shortcuts.items()
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self._shortcuts = {
            key: _Shortcut(batches_left, max_elements, refusal_from_state(refusal))
            for key, (batches_left, max_elements, refusal) in state.items()
        }
