"""What is known about the fast path for one kind of batch. It is saved with the engine."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any

from wavelet.batch.cost import Cost
from wavelet.decisions.refusal import Code, Feature, Refusal, Scope
from wavelet.decisions.stored import NAMES, REFUSAL, Conversion, Key, StoredRecord, arguments_of
from wavelet.optimizations.kernels.registry import parts_without_skipping
from wavelet.optimizations.ledger import CHUNKS, FUSED_HEADS, PACKED_ATTENTION, PREFIXES, QUANTIZED, TOKENS, Ledger
from wavelet.optimizations.skipping.gpu_cost import GpuWorkload
from wavelet.safety.checks.history import CheckSchedule, next_look

GUESSES = frozenset({PREFIXES, FUSED_HEADS, QUANTIZED})
"""The parts that are used only after a check has seen them at work."""
_MAX_FAILURES = 3
"""After so many failed batches in a row, skipping waits for its regular check, since each failure wastes an attempt."""
_LARGER_THAN_IDLE = 2
"""A batch this many times as large as the last idle batch, in which nothing was rewritten, gets the kernels at once."""
_BATCHES_BEFORE_RETRY = 64
"""After so many batches a kernel that has failed tries again. A vain try costs a step, so this loses less than 2%."""
_SEEN_IN_EACH_FORWARD = frozenset({Code.HOOK, Code.OWN_BACKWARD, Code.WRITES_IN_PLACE, Code.BATCH_STATISTICS})
"""The causes that a retry finds again if they are still there. Hidden code may be noticed only by an audit."""

_PARTS = Conversion(lambda parts: sorted(part.value for part in parts), lambda names: set(map(Feature, names)))
_BY_PART = Conversion(
    lambda refused: list(map(REFUSAL.save, refused.values())),
    lambda saved: {refusal.feature: refusal for refusal in map(REFUSAL.load, saved)},
)
_WORKLOAD = Conversion(list, lambda saved: GpuWorkload(*saved) if saved else None)


@dataclass
class SkipVerdict(StoredRecord):
    """Whether batches of one kind skip tokens, and with which further parts.

    Args:
        refusal: The reason why the batches skip nothing, if the last check or batch has failed.
        num_failures: The number of consecutive batches that have failed.
        refused: The parts that have failed. Only `end_refusals` lets any be tried again.
        confirmed: The `GUESSES` that a check has seen at work, and likewise the packed attention and the chunked loss.
        operators: The kinds of autograd node that the checked loss had, with and without skipping.
        added: The kinds of autograd node that skipping has added.
        early: The names of the weights whose layers computed all real tokens in the check, and so are not deferred.
        kept_in: The module attributes in which an audit has found the plain loop's values after the forward.
        read_paddings: The names of the paddings that the loss reads. They are computed, while the others are skipped.
        casts_weights: Whether a check has seen the forward make 16-bit copies of weights.
        is_compared: Whether skipping has matched the plain loop since the last check.
        idle: The number of elements in the last batch in which no operator was large enough to rewrite.
        declined: The reason why each kernel has left the calls of the last idle batch to torch.
        busy: The fewest elements of a batch that has skipped nothing and has used a kernel; 0 before any.
        tried_at: The number of the last batch that was given the kernels without skipping.
        retry_at: The number of the batch at which failed kernels are tried again; 0 if no retry is planned.
        num_retries: How often failed kernels have been tried again.
        per_token: The time of a real token relative to its time without skipping; 0 until a check has estimated it.
        workload: The counts of a forward for the GPU's cost model; None on a CPU.
        forward: The cost of a forward without skipping, once a check has counted it.
        products_per_token: The share of a real token's products that skipping computes.
        ignores_padding: Whether the last check had a padded batch, and no layer has skipped that padding.
    """

    checks: CheckSchedule = field(default_factory=CheckSchedule)
    refusal: Annotated[Refusal | None, Key("refusal", REFUSAL)] = None
    num_failures: Annotated[int, Key("failures")] = 0
    refused: Annotated[dict[Feature, Refusal], Key("refused", _BY_PART)] = field(default_factory=dict)
    confirmed: Annotated[set[Feature], Key("confirmed", _PARTS)] = field(default_factory=set)
    operators: Annotated[set[str], Key("operators", NAMES)] = field(default_factory=set)
    added: Annotated[set[str], Key("added", NAMES)] = field(default_factory=set)
    early: Annotated[set[str], Key("early", NAMES, is_optional=True)] = field(default_factory=set)
    kept_in: Annotated[set[str], Key("kept_in", NAMES, is_optional=True)] = field(default_factory=set)
    read_paddings: Annotated[set[str], Key("read_paddings", NAMES, is_optional=True)] = field(default_factory=set)
    casts_weights: Annotated[bool, Key("casts_weights", is_optional=True)] = False
    is_compared: Annotated[bool, Key("norm", Conversion(float, bool))] = False
    idle: Annotated[int, Key("idle")] = 0
    declined: Annotated[dict[Feature, Refusal], Key("declined", _BY_PART, is_optional=True)] = field(
        default_factory=dict
    )
    busy: Annotated[int, Key("busy", is_optional=True)] = 0
    tried_at: Annotated[int, Key("tried_at", is_optional=True)] = 0
    retry_at: Annotated[int, Key("retry_at", is_optional=True)] = 0
    num_retries: Annotated[int, Key("retries", is_optional=True)] = 0
    per_token: Annotated[float, Key("per_token")] = 0.0
    workload: Annotated[GpuWorkload | None, Key("workload", _WORKLOAD)] = None
    forward: Annotated[Cost | None, Key("forward", arguments_of(Cost), is_optional=True)] = None
    products_per_token: Annotated[float, Key("products_per_token", is_optional=True)] = 1.0
    ignores_padding: Annotated[bool, Key("ignores_padding", is_optional=True)] = False

    def allowed(self, parts: Collection[Feature]) -> set[Feature]:
        """Return the parts that have not failed."""
        return {*parts} - self.refused.keys()

    @property
    def is_idle_for_16_bit_images(self) -> bool:
        """Whether the kernels have had nothing to do in a forward whose convolutions computed in 16 bits."""
        return any(reason.code is Code.IMAGES_IN_16_BITS for reason in self.declined.values())

    def decide_anew(self) -> None:
        """Forget in which batches the kernels have had nothing to do."""
        self.idle = 0
        self.declined = {}

    def expects_idle(self, elements: int, batch_number: int) -> bool:
        """Whether the kernels have lately had nothing to do in a batch like this one, and have worked in none as small.

        A batch may be idle for its data, as when the loss returns early for want of labels.
        """
        is_like_idle = elements < _LARGER_THAN_IDLE * self.idle
        return is_like_idle and not self.has_used_kernels(elements) and not self.is_time_to_try(batch_number)

    def has_used_kernels(self, elements: int) -> bool:
        """Whether a kernel has worked in a batch of at most this size."""
        return 0 < self.busy <= elements

    def is_time_to_try(self, batch_number: int) -> bool:
        """Whether this batch gets the kernels even if earlier batches suggest that they have nothing to do."""
        is_being_tried = 0 < batch_number == self.tried_at  # a try may take several attempts
        return is_being_tried or batch_number >= next_look(self.tried_at)

    def refuse_parts(self, refusals: Iterable[Refusal]) -> None:
        """Do without these parts in later batches too."""
        for refusal in refusals:
            self.refused[refusal.feature] = refusal._replace(scope=Scope.FOREVER)

    def end_refusals(self, batch_number: int) -> None:
        """Let the kernels try again, at growing distances, if they have failed for something that a loss may stop."""
        passing = [part for part, refusal in self.refused.items() if refusal.code in _SEEN_IN_EACH_FORWARD]
        passing = [part for part in passing if part in parts_without_skipping()]
        if passing and not self.retry_at:
            self.retry_at = batch_number + _BATCHES_BEFORE_RETRY * 2**self.num_retries
        elif passing and batch_number >= self.retry_at:
            for part in passing:
                del self.refused[part]
            self.retry_at = 0
            self.num_retries += 1

    # What the checks report.

    def note_work(self, forward: Cost, workload: GpuWorkload | None) -> None:
        """Keep what the forward without skipping has shown."""
        self.forward = forward
        self.workload = workload
        self.casts_weights |= forward.casts_weights

    def note_parts(self, used: set[Feature], per_token: float, operators: set[str], added: set[str]) -> None:
        """Keep what the forward with skipping has shown."""
        self.confirmed |= used & (GUESSES | {PACKED_ATTENTION, CHUNKS})
        self.per_token = per_token
        self.added |= added
        self.operators |= operators | added

    def note_products(self, per_token: float, *, ignores_padding: bool) -> None:
        """Keep what the linear layers of the forward with skipping have saved."""
        self.products_per_token = per_token
        self.ignores_padding = ignores_padding

    def note_early(self, names: set[str]) -> None:
        """Keep which weights the forward with skipping has needed for all real tokens."""
        self.early = names

    def note_read_paddings(self, names: set[str]) -> None:
        """Have these paddings computed from now on."""
        self.read_paddings |= names

    def accept(self, batch_number: int) -> None:
        """Allow skipping after a check. That makes an audit due, which compares it with the plain loop."""
        self.refusal = None
        self.is_compared = False
        self.checks.note_pass(batch_number)
        self.checks.note_decided()
        self.checks.postpone(Scope.FOREVER)

    def note_compared(self) -> None:
        """Note that an audit has passed."""
        self.is_compared = True

    def note_kept_values(self, places: set[str]) -> None:
        """Note that an audit has compared the values in these attributes."""
        self.kept_in |= places

    def refuse(self, refusal: Refusal) -> None:
        """Skip nothing for as long as the refusal's scope says."""
        # If a compiled function was called, any error may come from running it uncompiled.
        self.refusal = self.refused.get(TOKENS) or refusal.of(TOKENS)
        self.checks.postpone(refusal.scope)

    # What the batches report.

    def note_success(self) -> None:
        """Count a batch that has skipped."""
        self.num_failures = 0

    def note_failure(self, refusal: Refusal) -> None:
        """Skip nothing until a check passes, which the next batch gets unless too many have failed."""
        self.num_failures += 1
        self.refusal = refusal.of(TOKENS)
        if self.num_failures < _MAX_FAILURES:
            self.checks.check_next_batch()
        else:
            self.checks.postpone()

    def note_tried(self, batch_number: int) -> None:
        """Remember a batch that gets the kernels without skipping."""
        self.tried_at = batch_number

    def note_kernels(self, elements: int, ledger: Ledger) -> None:
        """Remember whether a batch without skipping used any kernel. ``elements`` is 0 if a part awaits an audit."""
        if not ledger.used:
            self.idle = elements
            self.declined = {part: reason.of(part) for part, reason in ledger.declined.items()}
        elif elements:
            self.busy = min(self.busy or elements, elements)

    def state_dict(self) -> dict[str, Any]:
        """Return plain values.

        The stored format has the norm and the loss of a comparison, which are zero before the first, and an empty list
        for no workload. ``"inconclusive"`` counts the checks that could not decide. Other verdicts store that count as
        ``"retries"``, but here that key belongs to the kernels.
        """
        return {
            **super().state_dict(),
            "loss": 0.0,
            "workload": list(self.workload or ()),
            "inconclusive": self.checks.num_inconclusive,
        }

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> SkipVerdict:
        """Restore a verdict, but look for compiled functions again, which the resumed program may no longer have."""
        verdict = super().from_state(state)
        if "inconclusive" in state:
            verdict = replace(verdict, checks=replace(verdict.checks, num_inconclusive=state["inconclusive"]))
        if verdict.is_idle_for_16_bit_images:  # nothing else would show that the model has lost its own autocast
            verdict.decide_anew()
        lasting = {part: refusal for part, refusal in verdict.refused.items() if refusal.code is not Code.COMPILED}
        if lasting == verdict.refused:
            return verdict
        verdict.checks.check_next_batch()
        return replace(verdict, refusal=None, refused=lasting)
