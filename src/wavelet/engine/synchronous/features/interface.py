"""The interface of a feature: one way in which an attempt at a batch differs from the plain loop.

An attempt has an ordered list of features, which is empty for the plain loop. An earlier one is nearer to the loss, is
verified first, and is the first to be given up after a failed audit. Every method has a default.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from wavelet.engine.synchronous.context import BatchContext
from wavelet.waves.checks.stand_ins import StandIns
from wavelet.waves.graph import Graph
from wavelet.waves.ledger import Ledger
from wavelet.waves.microbatches.forward_verification import ForwardVerification
from wavelet.waves.microbatches.microbatch import Result
from wavelet.waves.microbatches.retry import Retry
from wavelet.waves.microbatches.terms import Terms
from wavelet.waves.refusal import Feature, Refusal, refusal_for
from wavelet.waves.schedules import Schedule
from wavelet.waves.stored import StoredRecord


@dataclass
class FinishedForward:
    """One call of the loss function that has returned.

    Args:
        loss: with its graph.
        features: all of the attempt's.
        is_whole, is_last: whether it has had the whole batch, and whether no microbatch follows.
    """

    loss: Tensor
    features: Sequence[AttemptFeature]
    is_whole: bool
    is_last: bool

    @cached_property
    def graph(self) -> Graph:
        """The autograd nodes below the loss."""
        return Graph(self.loss)

    def operators_added_beside(self, feature: AttemptFeature) -> set[str]:
        """Return the kinds of node that the other features may have added."""
        return {name for other in self.features if other is not feature for name in other.added_operators()}


class Rerun(NamedTuple):
    """How another run of an attempt differs from the real one.

    Args:
        has_dropout: False if it is compared with another run.
        stand_ins, is_trial: as for the `Ledger`.
        verifies: False if it repeats a failed attempt on purpose, to take its gradient back.
        is_made_up: whether its samples are, so that it must teach no verdict anything.
    """

    has_dropout: bool = False
    stand_ins: StandIns | None = None
    is_trial: bool = False
    verifies: bool = True
    is_made_up: bool = False


class AttemptFeature:
    """One feature of one attempt. Its methods raise `Refused` if the attempt must be undone.

    Attributes:
        name: under which it is refused, stored and shown in the schedule.
        verdict_type: of what it keeps about each kind of batch. That is saved with the engine.
        remedy: ends the warning if it fails an audit after earlier batches have used it.
        changes_forward: False if it only orders the backward.
        is_verified: whether it may stop a forward at any point, or fail after the backward.
        bypasses_ddp: whether its forwards leave DDP out, which then gets only their loss.
        restores_model: whether undoing the attempt must restore all attributes of the model's modules.
        splits: whether it calls the loss or a module for a part of the samples at a time.
        omits_padding: whether it may, so that audits must see each form of padding.
        skips: whether made-up values stand in for the tokens that it omits.
        rounds_otherwise_in_audit: whether a run that is compared has other bits than one that is not.
        ledger: of the operators that it has rewritten, if it has the function mode through which all of them pass.
        num_checks: how many checks it has run inside the attempt.
    """

    name: ClassVar[Feature]
    verdict_type: ClassVar[type[StoredRecord]] = StoredRecord
    remedy = ""
    changes_forward = True
    is_verified = True
    bypasses_ddp = False
    restores_model = True
    splits = False
    omits_padding = False
    skips = False
    rounds_otherwise_in_audit = False
    ledger: Ledger | None = None
    num_checks = 0

    # When it applies.

    @classmethod
    def choose(cls, context: BatchContext, verdict: Any) -> AttemptFeature | None:
        """Return the feature for a batch that gains from it. The chooser asks the classes in its ``FEATURES``."""
        return None

    def parts(self) -> list[Feature]:
        """Return what can be given up of it, in that order."""
        return [self.name]

    # What surrounds the forward.

    def forward(self, batch: Any, features: Sequence[AttemptFeature]) -> AbstractContextManager[Any]:
        """Surround a call of the loss function on a batch or a microbatch, given all features of the attempt."""
        return nullcontext()

    def added_operators(self) -> Set[str]:
        """Return the kinds of autograd node that it adds, which the checks of other features have not seen."""
        return frozenset()

    # What it verifies.

    def after_forward(self, forward: FinishedForward, result: Result, changes: ForwardVerification) -> Result:
        """Verify a forward before its backward, and return its result. ``changes`` knows what it has written."""
        return result

    def noted_failure(self) -> Refusal | None:
        """Return a failure that it could not raise, such as one in a backward. It is read after the last of those."""
        return None

    # What it needs of an audit.

    def for_rerun(self, rerun: Rerun) -> AttemptFeature:
        """Return the same feature for another run of the batch."""
        return copy(self)

    def program(self) -> Set[str]:
        """Name what it has done in the forwards so far. A batch that adds a name is audited before it counts."""
        return frozenset()

    def after_program(self) -> None:
        """Verify what only an audit can allow, once a new `program` has had its chance to get one."""

    def unchecked_parts(self) -> list[Feature]:
        """Return the parts that nothing but an audit compares with the plain loop, and that wait for one."""
        return self.parts()

    def awaits_comparison(self) -> bool:
        """Whether it must be compared with the plain loop on a few samples even if audits are off."""
        return False

    def awaits_whole_batch(self) -> bool:
        """Whether its check has left the whole batch to the audit. Without `complete_check` it is chosen anew."""
        return False

    def complete_check(self, terms: Terms, results: Sequence[Result]) -> bool:
        """Return whether it passes, given the terms of the plain loss, and its forwards with the same gradient."""
        return True

    def wrong_results(self) -> dict[str, float]:
        """Return by their names the errors of those results of its run that it has compared itself, and found wrong."""
        return {}

    def suspicion(self, part: Feature) -> int:
        """After its run has failed an audit, rank a part: above 0 it is likely at fault, and below 0 unlikely."""
        return 0

    def note_audited(self, *, has_all_features: bool) -> None:
        """Note that its run has passed an audit, perhaps only after the batch has given something up."""

    # What it learns from the outcome.

    def checked_at(self) -> int | None:
        """Return the batch at which a check of its own has last passed. That batch is audited too."""
        return None

    def forget_checks(self) -> None:
        """Have that check run again as if for the first time, since the forward runs new code."""

    def may_have_caused(self, error: Exception) -> bool:
        """Whether the batch might not raise an error without it."""
        return True

    def is_named_by(self, refusal: Refusal) -> bool:
        """Whether a refusal blames it, and so none of the later features."""
        return refusal.feature in self.parts()

    def give_up(self, error: Exception, retry: Retry) -> None:
        """Say what the next attempt does without."""
        retry.give_up([refusal_for(error, "the loss").of(self.name)])

    def conclude(self, schedule: Schedule, elements: int) -> Schedule:
        """Note that the batch has counted, and add to its schedule what the feature has done.

        ``elements`` is the size of the batch, or 0 if it has lacked features that wait for an audit.
        """
        return replace(schedule, rewritten=(*schedule.rewritten, self.name.value))


class PlannedFeature(AttemptFeature):
    """One that the schedule or a budget's plan carries out. It is listed so that an audit can give it up."""

    is_verified = False
    restores_model = False

    def unchecked_parts(self) -> list[Feature]:
        return []

    def may_have_caused(self, error: Exception) -> bool:
        return False

    def conclude(self, schedule: Schedule, elements: int) -> Schedule:
        return schedule


class SecondWave(PlannedFeature):
    """A part of the backward runs on another thread."""

    name = Feature.SECOND_WAVE
    changes_forward = False


class RecomputedBlocks(PlannedFeature):
    """A budget has some blocks run again in the backward."""

    name = Feature.RECOMPUTATION
