"""How one attempt at a batch will run, and the shortcut that spares a small model the time of a closer look."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import lru_cache
from types import MappingProxyType
from typing import Any, NamedTuple

import torch

from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.features.interface import AttemptFeature, Rerun
from wavelet.engine.synchronous.features.microbatches import Microbatches
from wavelet.waves import schedules
from wavelet.waves.checks.history import next_look
from wavelet.waves.ledger import Ledger
from wavelet.waves.microbatches.split import Split
from wavelet.waves.microbatches.verdict import Verdict
from wavelet.waves.operator_observer import BeforeCall
from wavelet.waves.program import Program
from wavelet.waves.progress_events import Watcher
from wavelet.waves.refusal import Feature, Refusal, refusal_from_state, refusal_to_state
from wavelet.waves.schedules import Schedule
from wavelet.waves.turns import Turns

MAX_KINDS = 64
"""Kinds of batch that are remembered. A batch that carries a unique string would otherwise be checked every time."""


def _unwatched(index: int, turns: Turns) -> AbstractContextManager[Watcher]:
    return nullcontext(Watcher())


@lru_cache
def _plain_schedule(threads: int, reason: str) -> Schedule:
    """It has its reason already, since copying a schedule at every batch would cost a tiny model 1% of its step."""
    return replace(schedules.serial(1, threads), reason=reason)


class BatchChoice(NamedTuple):
    """The work of one attempt, and its features.

    Args:
        split: its microbatches.
        schedule: their order.
        verdict: what is known about batches of its kind, unless nothing needs to be.
        features: all in which it differs from the plain loop, from the innermost one on.
        watch: surrounds the forward of each microbatch, and gives the watcher of its backward.
        prepare: called before each forward.
        room: the bytes that a budget leaves to an audit's plain loop; None without a budget.
        program: to which its forwards add what they call, if it is audited.
        refuses_new_program: whether it must be abandoned, and audited first, if that is anything new.
        is_shortcut: whether `shortcut` has made it, so that its schedule says all that there is to say.
        before_call: sees each call of its forward, if that overlaps the backward of another batch.
        is_bounded: whether it must take no more memory than a budget has measured for it.
        refusals: why it lacks a part of the fast path or a second wave, where that is not why it is whole.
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
        """Run a batch as the plain loop does."""
        return cls(Split.whole(batch, refusal), schedules.serial(1, torch.get_num_threads()))

    @classmethod
    def shortcut(cls, batch: Any, refusal: Refusal) -> BatchChoice:
        """Do the same for a batch to which nothing will be added."""
        schedule = _plain_schedule(torch.get_num_threads(), refusal.text)
        return cls(Split.whole(batch, refusal), schedule, is_shortcut=True)

    @property
    def is_checked_split(self) -> bool:
        """Whether a check has allowed its microbatches, each of which is then verified."""
        return self.split.verdict is not None

    @property
    def is_overlapped(self) -> bool:
        """Whether it is one of several whole batches that share one gradient, and are undone together."""
        return self.before_call is not None

    @property
    def is_verified(self) -> bool:
        """Whether each forward is verified, and may be stopped at any point to be repeated in another way."""
        return any(feature.is_verified for feature in self.features)

    @property
    def changes_forward(self) -> bool:
        """Whether it does more than to order the backward."""
        return any(feature.changes_forward for feature in self.features)

    @property
    def omits_padding(self) -> bool:
        """Whether it may trim or skip any."""
        return any(feature.omits_padding for feature in self.features)

    @property
    def awaits_whole_batch(self) -> bool:
        """Whether a check has left that to the audit, without which it must not run."""
        return any(feature.awaits_whole_batch() for feature in self.features)

    @property
    def skips(self) -> bool:
        """Whether it skips tokens."""
        return self.skipper is not None

    @property
    def skipper(self) -> Feature | None:
        """The feature that does, and so is at fault if a result depends on what stands in for them."""
        return next((feature.name for feature in self.features if feature.skips), None)

    @property
    def ledger(self) -> Ledger | None:
        """The record of its rewritten operators, if it rewrites any."""
        return next((feature.ledger for feature in self.features if feature.ledger is not None), None)

    def parts(self) -> list[Feature]:
        """Return all that it can give up, with those first that others do not need and that gain the least."""
        return [part for feature in self.features for part in feature.parts()]

    def with_split(self, split: Split) -> BatchChoice:
        """Return the same way for other samples, or for other microbatches of them."""
        features = (Microbatches.of(split) if type(feature) is Microbatches else feature for feature in self.features)
        return self._replace(split=split, features=tuple(filter(None, features)))

    def for_rerun(self, rerun: Rerun) -> BatchChoice:
        """Return the same way with features that have not run yet."""
        return self._replace(features=tuple(feature.for_rerun(rerun) for feature in self.features))

    def forget_checks(self) -> None:
        """Have its features checked again, as if for the first time."""
        for feature in self.features:
            feature.forget_checks()

    def conclude(self, obstacle: Refusal | None, *, awaits_audit: bool) -> Schedule:
        """Tell the verdicts that the batch has counted, and return how it ran. An ``obstacle`` has left it one wave."""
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

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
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
