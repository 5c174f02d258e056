"""What is known about splitting one kind of batch. It is saved with the engine, so a resumed run splits alike.

A `Verdict` keeps three things apart: the `Evidence` of the checks, the `CheckSchedule` that says when the next one is
due, and the `Setbacks` of batches that have failed their verification.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated

from wavelet.batch.cost import Cost
from wavelet.batch.padding import Side
from wavelet.decisions.refusal import Code, Feature, Refusal, Scope
from wavelet.decisions.stored import LIST, NAMES, REFUSAL, Key, StoredRecord, arguments_of, list_of
from wavelet.optimizations.microbatches.coefficients import Form
from wavelet.optimizations.microbatches.merging import MergeRules
from wavelet.safety.checks.history import CheckSchedule

_FREE_RECHECKS = 2
"""How many times a failed batch is checked again at once. Later ones wait for 1, 2, 4, ... batches, so that a loss
whose batches keep failing does not pay for a check at each."""
_FAILURES_BEFORE_PAUSE = 3
"""After this many failed batches in a row the next 2, 4, 8, ...

are not split, since a failed attempt is wasted work.
"""
_LONGEST_PAUSE = 64
"""The maximum length of a pause, in batches. One wasted attempt in this many is negligible."""


@dataclass(frozen=True)
class Evidence(StoredRecord):
    """What the checks have shown. A check returns new evidence, which replaces the old only if the check passes.

    Args:
        cost: The measured cost of a forward.
        weightings: The names of the weightings that matched in every comparison; empty unless the last check passed.
        form: The terms of the loss, which every microbatch must have.
        outputs: The rules for merging the outputs, or None if they are unknown.
        sides: The padding that may be trimmed.
        untrimmed: The reason why some padding is not trimmed, or None.
        min_rows: The minimum number of samples in a microbatch.
        sizes: The batch sizes that were checked.
        first_norm, first_loss: The gradient norm and the loss at the first check.
        freezes: Whether a forward freezes parameters for a while, so that a backward beside it would skip them.
        has_faint_term: Whether a term had too little gradient at the last check for its values to say much.
        trimmed_work: The fraction of a forward's matrix products that shrink with trimming. It is 0, for example, if
            only the labels of an audio model are trimmed.
    """

    cost: Annotated[Cost | None, Key("cost", arguments_of(Cost))] = None
    weightings: Annotated[Sequence[str], Key("weightings", LIST)] = ()
    form: Annotated[Form | None, Key("form", arguments_of(Form))] = None
    outputs: Annotated[MergeRules | None, Key("outputs")] = None
    sides: Annotated[Sequence[Side], Key("sides", list_of(arguments_of(Side)))] = ()
    untrimmed: Annotated[Refusal | None, Key("untrimmed", REFUSAL)] = None
    min_rows: Annotated[int, Key("min_rows")] = 1
    sizes: Annotated[Sequence[int], Key("sizes", LIST)] = ()
    first_norm: Annotated[float, Key("norm")] = 0.0
    first_loss: Annotated[float, Key("loss")] = 0.0
    freezes: Annotated[bool, Key("freezes")] = False
    has_faint_term: Annotated[bool, Key("has_faint_term")] = False
    trimmed_work: Annotated[float, Key("trimmed_work", is_optional=True)] = 1.0


@dataclass
class Setbacks(StoredRecord):
    """The batches that were split and have then failed their verification.

    Args:
        num_rechecks: The number of checks that failed batches have caused.
        no_recheck_before: The batch count until which a failure causes no further check.
        num_failures: How many batches in a row were repeated whole.
        paused_until: The batch count until which splitting is paused after repeated failures.
        pause: The refusal that explains the pause.
    """

    num_rechecks: Annotated[int, Key("rechecks")] = 0
    no_recheck_before: Annotated[int, Key("calm")] = 0
    num_failures: Annotated[int, Key("failures")] = 0
    paused_until: Annotated[int, Key("pause")] = 0
    pause: Annotated[Refusal | None, Key("setback", REFUSAL)] = None


@dataclass
class Verdict(StoredRecord):
    """How batches of one kind may be split.

    Args:
        refusal: The reason why batches stay whole, if the last check has failed.
        operators: The kinds of autograd node that the checked loss had. Another kind means that the loss has changed.
        reads_padding: Whether a backward has shown that the loss depends on the padding.
        is_rescaled: Whether the loss has a new factor, which a comparison of losses must confirm before the next batch.
        obstacle: The reason why a whole batch's backward is not shared between two waves, or None.
        has_side_effect: Whether the first microbatch after the last check changed the loss's own state, or None before
            that microbatch. It is not stored.
        allows_side_effect: Whether a budget needs microbatches although each repeats a side effect. It is not stored.
        awaits_whole_batch: Whether the last check has left the comparison of the whole batch to an audit that has not
            passed yet. It is not stored.
    """

    evidence: Evidence = field(default_factory=Evidence)
    checks: CheckSchedule = field(default_factory=CheckSchedule)
    setbacks: Setbacks = field(default_factory=Setbacks)
    refusal: Annotated[Refusal | None, Key("refusal", REFUSAL)] = None
    operators: Annotated[set[str], Key("operators", NAMES)] = field(default_factory=set)
    reads_padding: Annotated[bool, Key("reads_padding")] = False
    is_rescaled: Annotated[bool, Key("is_rescaled")] = False
    obstacle: Annotated[Refusal | None, Key("obstacle", REFUSAL)] = None
    has_side_effect: bool | None = None
    allows_side_effect: bool = False
    awaits_whole_batch: bool = False

    @property
    def casts_weights(self) -> bool:
        """Whether the check has seen the forward make 16-bit copies of weights."""
        return self.evidence.cost is not None and self.evidence.cost.casts_weights

    @property
    def allows_splitting(self) -> bool:
        """Whether the last check has passed, and its batch was to be split."""
        return bool(self.evidence.weightings) and self.refusal is None

    # What the checks report.

    def note_cost(self, cost: Cost) -> None:
        """Keep a measured cost, which holds whether or not its check passes."""
        self.evidence = replace(self.evidence, cost=cost)

    def accept(self, evidence: Evidence, operators: set[str]) -> None:
        """Record the results of a gradient check that has passed."""
        self.refusal = None
        self.has_side_effect = None
        self.operators |= operators
        self.confirm(evidence)
        self.checks.postpone(is_urgent=evidence.has_faint_term)  # a faint term is checked while it is still small

    def confirm(self, evidence: Evidence) -> None:
        """Record the results of a comparison of losses that has passed."""
        self.evidence = evidence
        self.is_rescaled = False
        self.awaits_whole_batch = False

    def leave_whole_batch_to_audit(self) -> None:
        """Allow microbatches only in an audit, until that audit calls `confirm`."""
        self.awaits_whole_batch = True

    def note_audited(self, batches_before_next: int) -> None:
        """Put off the next check until after the next audit, since a whole batch shows more than a few samples do."""
        if self.evidence.weightings and not self.evidence.has_faint_term:
            self.checks.wait(batches_before_next + 1)

    def refuse(self, refusal: Refusal) -> None:
        """Keep batches whole for as long as the refusal's scope says."""
        self.refusal = refusal.of(Feature.SPLIT)
        self.awaits_whole_batch = False
        self.evidence = replace(self.evidence, weightings=())
        self.is_rescaled = False
        self.checks.postpone(refusal.scope, is_urgent=self.evidence.has_faint_term)
        if refusal.scope is not Scope.UNTIL_RETRY:  # an inconclusive check says nothing against the last pass
            self.checks.withdraw()

    def keep_whole(self, refusal: Refusal) -> None:
        """Keep batches whole until the next check, although this one passed. Its weighting still applies to ranks."""
        self.refusal = refusal.of(Feature.SPLIT)
        self.awaits_whole_batch = False

    def allow_side_effect(self) -> None:
        """Drop a refusal that is due only to a side effect, and tolerate side effects from now on."""
        self.refusal = None
        self.allows_side_effect = True

    def reconsider(self) -> None:
        """Drop a refusal that says only that microbatches have not paid for the last batch."""
        if self.refusal is not None and self.refusal.code is Code.NOT_FASTER:
            self.refusal = None

    def decide_anew(self) -> None:
        """Let the cost model weigh the next batch, which would otherwise be split because the last one was."""
        if self.allows_splitting:
            self.keep_whole(Refusal(Code.NOT_FASTER, "microbatches have not been weighed on this processor"))

    def forget(self) -> None:
        """Make the next batch start with a full check, since the loss is no longer the checked one."""
        self.evidence = replace(self.evidence, weightings=())
        self.checks.restart()

    # What the batches report.

    def count_batch(self, *, was_split: bool) -> None:
        """Count a finished batch. One that was split resets the number of consecutive failures."""
        self.checks.count_batch()
        if was_split:
            self.setbacks.num_failures = 0

    def is_new_side_effect(self, has_side_effect: bool) -> bool:
        """Note whether a microbatch has changed the loss's own state. Return whether no check can have seen that."""
        if self.has_side_effect is None:
            self.has_side_effect = has_side_effect
        return has_side_effect and not self.has_side_effect

    def note_obstacle(self, obstacle: Refusal) -> None:
        """Record why a backward cannot be shared, so that later whole batches use one wave from the start."""
        self.obstacle = self.obstacle or obstacle

    def note_read_padding(self) -> None:
        """Record that the loss reads padding, which forces a new check and rules out trimming."""
        self.reads_padding = True
        self.forget()

    def note_rescaled(self) -> None:
        """Record that the loss has a new factor, so that losses are compared before the next split."""
        self.is_rescaled = True

    def may_recheck(self) -> bool:
        """Whether a batch that fails now is worth another check."""
        return self.checks.num_batches >= self.setbacks.no_recheck_before

    def recheck(self) -> None:
        """Check again because a batch has failed."""
        setbacks = self.setbacks
        doublings = setbacks.num_rechecks - _FREE_RECHECKS
        setbacks.no_recheck_before = self.checks.num_batches + (2**doublings if doublings >= 0 else 0)
        setbacks.num_rechecks += 1
        self.forget()

    def note_repeated_whole(self, refusal: Refusal) -> None:
        """Count a batch that could not be split after all, and pause if that keeps happening."""
        setbacks = self.setbacks
        setbacks.num_failures += 1
        if setbacks.num_failures >= _FAILURES_BEFORE_PAUSE:
            length = 2 ** (setbacks.num_failures - _FAILURES_BEFORE_PAUSE + 1)
            setbacks.paused_until = self.checks.num_batches + min(_LONGEST_PAUSE, length)
            setbacks.pause = refusal

    def pause(self) -> Refusal | None:
        """Return the reason why splitting is paused for the next batch, or None."""
        return self.setbacks.pause if self.checks.num_batches < self.setbacks.paused_until else None
