"""The interface of a feature: one way in which an attempt at a batch differs from the plain loop.

An attempt has an ordered list of features, which is empty for the plain loop. The first feature's `forward` is the
innermost context around the loss function. That feature is also verified first, and is the first to be given up after
a failed audit.

An attempt calls these methods of each feature, all of which have defaults:

1. `forward` surrounds each call of the loss function.
2. `after_forward`, `program` and `after_program` follow each call, before its backward.
3. `noted_failure` follows the last backward.
4. `conclude` ends a batch that counts, which means that its gradient is kept. After an error, `give_up` says instead
   what the next attempt must do without.

``docs/design.md`` has an example of a new feature.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from wavelet.decisions.refusal import Feature, Refusal, refusal_for
from wavelet.decisions.stored import StoredRecord
from wavelet.engine.runner.attempts.forward_verification import ForwardVerification
from wavelet.engine.runner.context import BatchContext
from wavelet.model.graph import Graph
from wavelet.optimizations.ledger import Ledger
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.terms import Terms
from wavelet.safety.checks.stand_ins import StandIns
from wavelet.waves.schedules import Schedule


@dataclass
class FinishedForward:
    """One call of the loss function that has returned.

    Args:
        loss: The loss, still attached to its autograd graph.
        features: All features of the attempt.
        is_whole: Whether the call had the whole batch.
        is_last: Whether no microbatch follows.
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
        has_dropout: Whether dropout stays on. False for a run that is compared with another run.
        stand_ins: The values at skipped tokens in a run that is compared with the plain loop; None in any other run.
        is_trial: Whether a few samples stand for a batch, so that each optimization is used however little it saves.
        verifies: Whether the run is verified. False if it repeats a failed attempt in order to cancel its gradient.
        is_made_up: Whether the samples are made up, so that the run must not change any verdict.
    """

    has_dropout: bool = False
    stand_ins: StandIns | None = None
    is_trial: bool = False
    verifies: bool = True
    is_made_up: bool = False


class AttemptFeature:
    """One feature of one attempt. Its methods raise `Refused` if the attempt must be undone.

    Attributes:
        name: The name under which the feature is refused, stored and shown in the schedule.
        verdict_type: The class of the feature's record for each kind of batch. The records are saved with the engine.
        remedy: The advice that ends the warning if the feature fails an audit after earlier batches have used it.
        changes_forward: Whether the feature does more than reorder the backward.
        is_verified: Whether the feature is verified on every batch. A failed verification may stop a forward at any
            point, or reject the attempt after its backward, so the attempt must be ready to be undone.
        bypasses_ddp: Whether the forwards call the module that DDP wraps directly. Only the finished loss then passes
            through DDP, so that DDP still reduces the gradient.
        restores_model: Whether undoing the attempt must restore all attributes of the model's modules.
        splits: Whether the feature calls the loss or a module for a part of the samples at a time.
        omits_padding: Whether the feature may trim or skip padding. Audits must then see each form of padding that
            occurs, such as padding on the left or a text without tokens.
        skips: Whether tensors hold stand-ins at the omitted tokens. This is true of skipping, but not of trimming.
        rounds_otherwise_in_audit: Whether an audited run rounds differently from a run that is not audited.
        ledger: The record of the rewritten operators, if this feature has the function mode that rewrites them.
        num_checks: The number of checks that the feature has run inside the attempt.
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

    # When the feature applies.

    @classmethod
    def choose(cls, context: BatchContext, verdict: Any) -> AttemptFeature | None:
        """Return the feature if the batch gains from it, or else None. The chooser asks each class in ``FEATURES``.

        ``verdict`` is the feature's record for this kind of batch, an instance of `verdict_type`.
        """
        return None

    def parts(self) -> list[Feature]:
        """Return the parts of the feature that can be given up separately, in the order of giving them up."""
        return [self.name]

    # What surrounds the forward.

    def forward(self, batch: Any, features: Sequence[AttemptFeature]) -> AbstractContextManager[Any]:
        """Surround a call of the loss function on a batch or a microbatch, given all features of the attempt."""
        return nullcontext()

    def added_operators(self) -> Set[str]:
        """Return the kinds of autograd node that the feature adds, which other features' checks have not seen."""
        return frozenset()

    # What the feature verifies.

    def after_forward(self, forward: FinishedForward, result: Result, changes: ForwardVerification) -> Result:
        """Verify a forward before its backward, and return ``result`` with any findings of the feature added.

        Args:
            forward: The call of the loss function that has returned.
            result: What the loss function has returned, such as the loss and the outputs.
            changes: The record of what the forward has written to.
        """
        return result

    def noted_failure(self) -> Refusal | None:
        """Return a failure that could not be raised, as in a backward. This is called after the last backward."""
        return None

    # What the feature needs from an audit.

    def for_rerun(self, rerun: Rerun) -> AttemptFeature:
        """Return the same feature for another run of the batch."""
        return copy(self)

    def program(self) -> Set[str]:
        """Return names for what the feature has done in the forwards so far.

        If no audit has seen one of the names, the batch is audited before its gradient is accepted.
        """
        return frozenset()

    def after_program(self) -> None:
        """Raise `Refused` if the forward has done something that needs an audit, and that no audit has covered.

        This is called after the names from `program` have been compared with the audited names. So a new name leads to
        an audit before this method can refuse the feature.
        """

    def unchecked_parts(self) -> list[Feature]:
        """Return the parts that have no check of their own, and so must not be used before an audit has passed."""
        return self.parts()

    def awaits_comparison(self) -> bool:
        """Whether the feature must be compared with the plain loop on a few samples even if audits are off."""
        return False

    def awaits_whole_batch(self) -> bool:
        """Whether the feature's check has left its comparison of the whole batch to the audit.

        Unless `complete_check` then passes, the batch's features are chosen anew.
        """
        return False

    def complete_check(self, terms: Terms, results: Sequence[Result]) -> bool:
        """Finish a check that `awaits_whole_batch`, and return whether it passes.

        Args:
            terms: The summands of the plain loop's loss, each with its factor and its divisor.
            results: The results of the forwards of an attempt whose gradient has matched the plain loop's.
        """
        return True

    def wrong_results(self) -> dict[str, float]:
        """Return, by name, the errors of the results that the feature has compared itself and found wrong."""
        return {}

    def suspicion(self, part: Feature) -> int:
        """After a failed audit, rank one of the `parts`: above 0 it is likely at fault, and below 0 unlikely."""
        return 0

    def note_audited(self, *, has_all_features: bool) -> None:
        """Note a passed audit. ``has_all_features`` is False if the audit passed only after a feature was given up."""

    # What the feature learns from the outcome.

    def checked_at(self) -> int | None:
        """Return the number of the batch at which the feature's own check last passed. That batch is audited too."""
        return None

    def forget_checks(self) -> None:
        """Have the feature's check run again as if for the first time, since the forward runs new code."""

    def may_have_caused(self, error: Exception) -> bool:
        """Whether the batch might not raise ``error`` without this feature."""
        return True

    def is_named_by(self, refusal: Refusal) -> bool:
        """Whether a refusal blames this feature, and so none of the later features."""
        return refusal.feature in self.parts()

    def give_up(self, error: Exception, retry: Retry) -> None:
        """Record in ``retry`` what the next attempt must do without after ``error``."""
        retry.give_up([refusal_for(error, "the loss").of(self.name)])

    def conclude(self, schedule: Schedule, elements: int) -> Schedule:
        """Note that the batch's gradient was accepted, and return ``schedule`` with what the feature has done added.

        ``elements`` is the number of tensor elements in the batch, from which a feature can learn at which sizes it is
        useful. It is 0 if some features were off because they await an audit, since such a batch is not typical.
        """
        return replace(schedule, rewritten=(*schedule.rewritten, self.name.value))


class PlannedFeature(AttemptFeature):
    """A feature that the schedule or a budget's plan implements. It is listed so that an audit can give it up."""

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
