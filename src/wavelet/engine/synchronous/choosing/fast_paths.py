"""Choosing the parts of the fast path for a batch: skipping, the fast dropout, the chunked loss and fast kernels."""

from __future__ import annotations

import math
from collections.abc import Iterable

from wavelet._utils._torch import self_tests
from wavelet.devices import Cpu, Device
from wavelet.engine.common.options import Options
from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.loss import half_dtype, is_autocast, precision_of_checks
from wavelet.engine.synchronous.model import Model
from wavelet.waves.batch import cost
from wavelet.waves.batch.cost import elements_of
from wavelet.waves.batch.layouts import Padding
from wavelet.waves.batch.padding import unmarked_padding
from wavelet.waves.batch.rows import fields_of
from wavelet.waves.compiling import has_compiled_parts
from wavelet.waves.kernels.attention import FastAttention
from wavelet.waves.kernels.interface import Kernel
from wavelet.waves.kernels.registry import KERNELS
from wavelet.waves.ledger import CHUNKS, DROPOUT, FUSED_HEADS, PACKED_ATTENTION, PREFIXES, QUANTIZED, SELECTION, TOKENS
from wavelet.waves.microbatches.retry import Retry
from wavelet.waves.microbatches.split import SkippingCost, Split
from wavelet.waves.microbatches.verdict import Verdict
from wavelet.waves.operator_observer import allows_function_mode
from wavelet.waves.refusal import Code, Feature, Refusal
from wavelet.waves.skipping.fast_path import FastPath
from wavelet.waves.skipping.masks import takes_mask
from wavelet.waves.skipping.skipper import Skipper, SkipRequest
from wavelet.waves.skipping.verdict import SkipVerdict
from wavelet.waves.stored import ByKind

_COMPILED = Refusal(Code.COMPILED, "a module is compiled", TOKENS)
_AS_FAST = Refusal(Code.NOT_FASTER, "microbatches alone are predicted to be about as fast, in less memory", TOKENS)
_SLOWER_ON_GPU = Refusal(Code.SLOWER_ON_GPU, "skipping is predicted to gain nothing on a GPU", TOKENS)
_TOO_LITTLE_PADDING = Refusal(
    Code.TOO_LITTLE_TO_SKIP, "the batch has too little padding to gain from skipping on a GPU", TOKENS
)
_MORE_MEMORY = Refusal(
    Code.MORE_MEMORY, "keeping the accumulated gradient apart would take more memory than the plain loop", TOKENS
)


def is_lasting(unskipped: Refusal | None) -> bool:
    """Whether the reason against skipping, if there is one, is independent of the data of one batch."""
    return unskipped is None or unskipped.code in (Code.COMPILED, Code.SLOWER_ON_GPU, Code.TOO_SMALL)


class FastPaths:
    """Makes the `FastPath` of each batch. The verdicts ``of_splitting`` say what the gradient check has measured.

    Attributes:
        skipper: runs the checks.
        verdicts: about the fast path, for each kind of batch.
    """

    def __init__(
        self,
        model: Model,
        device: Device,
        options: Options,
        verdicts: ByKind[SkipVerdict],
        of_splitting: ByKind[Verdict],
    ) -> None:
        self._of_splitting = of_splitting
        self._model = model
        self._options = options
        self._is_cpu = isinstance(device, Cpu)
        self._has_budget = options.request is not None
        self._unsupported: dict[Feature, Refusal] = {}  # by this version of torch, and so not stored
        precision = precision_of_checks(options)
        self.skipper = Skipper(model.module, options.loss, device, model.others, precision, has_one_forward=True)
        self.verdicts = verdicts

    def wants_skipping(self, context: BatchContext) -> bool:
        """Whether the options allow skipping, and there are tokens or features that can be skipped."""
        if not (self._options.tuning.skip and (self._model.has_tokens or self._skips_floats(context))):
            return False
        return self._model.batch_norm() is None  # its statistics would include the skipped tokens

    def has_16_bits(self, context: BatchContext) -> bool:
        """Whether the forward computes in 16 bits. Only a check shows an autocast inside the model or the loss."""
        verdicts = self.verdicts.get(context.kind), self._of_splitting.get(context.kind)
        has_seen_casts = any(verdict is not None and verdict.casts_weights for verdict in verdicts)
        return has_seen_casts or is_autocast(self._model, self._options) or self._model.has_16_bit_weights

    def obstacle(self, context: BatchContext, retry: Retry) -> Refusal | None:
        """Return why no check could allow this batch to skip, if none could."""
        return self._against_fast_path(context) or retry.refusals.get(TOKENS)

    def cost_of_skipping(self, context: BatchContext, retry: Retry) -> SkippingCost | None:
        """Return it for the parts that a check has seen at work; None unless that has allowed the batch to skip."""
        verdict = self.verdicts.get(context.kind)
        if verdict is None or verdict.refusal or not self.wants_skipping(context) or self.obstacle(context, retry):
            return None
        has_kernel = FastAttention.added_operators <= verdict.added and self._options.tuning.fast_attention
        parts = verdict.allowed(verdict.confirmed)
        return SkippingCost(
            verdict.per_token,
            per_skipped=cost.SKIPPED_IN_ATTENTION_TOO if has_kernel else cost.SKIPPED,
            gains_from_trimming=PACKED_ATTENTION not in parts,
            prefixes=context.padding.prefixes() if PREFIXES in parts else None,
        )

    def has_skipping_failed(self, context: BatchContext, retry: Retry) -> bool:
        """Whether this kind of batch has been refused skipping, and not merely for want of tokens to skip."""
        verdict = self.verdicts.get(context.kind)
        refusal = retry.refusals.get(TOKENS) or (None if verdict is None else verdict.refusal)
        return refusal is not None and refusal.code is not Code.TOO_LITTLE_TO_SKIP

    def check_if_due(self, context: BatchContext, retry: Retry) -> cost.Cost | None:
        """Run the check for skipping if the batch may skip and needs one. Return what `Skipper.check` does."""
        if not self.wants_skipping(context) or self.obstacle(context, retry):
            return None
        request = self.request(context, retry)
        if not self.skipper.is_due(request):
            return None
        with self._model.without_ddp():
            return self.skipper.check(request)

    def choose(self, context: BatchContext, split: Split, retry: Retry) -> tuple[FastPath | None, Refusal | None]:
        """Return a batch's fast path, if it has one, and why that skips nothing although it was meant to."""
        if split.is_forced or retry.cause is not None:
            return None, None
        if split.is_whole_because(Code.TOO_SMALL):
            return self.without_skipping(context, split, retry, is_small=True), None
        if not self.wants_skipping(context):
            return self.without_skipping(context, split, retry), self._unmarked(context)
        outcome = self.obstacle(context, retry) or self._skipping(context, split, retry)
        if isinstance(outcome, FastPath):
            return outcome, None
        return self.without_skipping(context, split, retry, is_small=outcome.code is Code.TOO_SMALL), outcome

    def refused_kernels(self, context: BatchContext) -> list[Refusal]:
        """Return what torch or the forwards of this kind of batch have shown to speak against a particular kernel."""
        verdict = self.verdicts.get(context.kind)
        if verdict is None or TOKENS in verdict.refused:  # which stands for the whole fast path
            return []
        refused = verdict.refused | self._unsupported
        return [refused[kernel.feature] for kernel in KERNELS if kernel.feature in refused]

    def request(self, context: BatchContext, retry: Retry) -> SkipRequest:
        """Describe a batch that would skip."""
        tuning = self._options.tuning
        sharded = self._model.sharded_modules()
        skips_floats = self._skips_floats(context)
        # A budget has not measured the copies for a layout, FSDP frees weights that a fused backward would read, and
        # the convolutions of a sequence of floats are those of its tokens.
        takes_images = self._is_cpu and not (self._has_budget or sharded or skips_floats)
        kernels = [kernel for kernel in KERNELS if takes_images or not kernel.changes_layout]
        parts = {TOKENS, SELECTION, *self._usable(kernels, context)}
        if tuning.fast_dropout:
            parts.add(DROPOUT)
        if tuning.chunk_loss:
            parts.add(CHUNKS)
        if not sharded:  # it may fail on one rank alone
            parts.add(QUANTIZED)
        # These read values on the host, take memory that depends on them, and may fail on one rank alone.
        if self._is_cpu and not self._has_budget and not sharded:
            parts |= {PREFIXES, FUSED_HEADS}
            if FastAttention.feature in parts:
                parts.add(PACKED_ATTENTION)
        # FSDP's hooks must be the only ones, and a hook would keep a budget from making microbatches inside modules.
        may_hook = not sharded and not self._has_budget
        before_sequences = self._model.all_modules() if skips_floats else self._model.above_embeddings()
        verdict = self.verdicts[context.kind]
        path = FastPath(
            verdict,
            parts - retry.refusals.keys(),
            context.sides_of,
            sharded,
            is_bounded=self._has_budget,
            is_on_gpu=not self._is_cpu,
            masked=list(filter(takes_mask, before_sequences)) if may_hook else (),
            early={id(weight) for name, weight in self._model.tree.named_parameters if name in verdict.early},
            weight_names={id(weight): name for name, weight in self._model.tree.named_parameters},
            is_audited=tuning.audit is not None,
            skips_floats=skips_floats,
        )
        return SkipRequest(context.batch, context.rows, lambda: context.padding, path, context.number)

    def _skips_floats(self, context: BatchContext) -> bool:
        """A budget has not measured that, FSDP's ranks would not agree on it, and a failed batch must be repeatable."""
        is_possible = self._is_cpu and not self._has_budget and not self._model.is_sharded and context.can_repeat
        return is_possible and context.has_padded_floats

    def _unmarked(self, context: BatchContext) -> Refusal | None:
        """Return why a model without tokens computes what looks like padding, if the batch has any."""
        if not self._options.tuning.skip or self._model.has_tokens or context.has_padded_floats:
            return None
        if name := unmarked_padding(fields_of(context.batch)):
            text = f"no mask or lengths hide the zeros at the ends of {name!r}, so the result may depend on the padding"
            return Refusal(Code.NOT_PADDING, text, TOKENS)
        return None

    def _skipping(self, context: BatchContext, split: Split, retry: Retry) -> FastPath | Refusal:
        """Return how the batch skips or why it does not, after a check if one is due."""
        if not split.needs_skipping:
            return _AS_FAST
        verdict = self.verdicts[context.kind]
        if self._never_gains_on_gpu(context, split, verdict) is None:
            self.check_if_due(context, retry)
        outcome = self.skipper.plan(self.request(context, retry))
        if isinstance(outcome, Refusal):
            return outcome
        return (
            self._never_gains_on_gpu(context, split, verdict)
            or self._has_too_little_padding_for_gpu(context, split, verdict)
            or outcome
        )

    def _never_gains_on_gpu(self, context: BatchContext, split: Split, verdict: SkipVerdict) -> Refusal | None:
        """Return why the GPU's cost model advises against skipping whatever the padding is, if it does."""
        if verdict.workload is None:
            return None
        if not self._is_faster_on_gpu(split, verdict, cost.LEAST_COMPUTED):
            return _SLOWER_ON_GPU
        # Otherwise the earlier gradients are kept apart anyway, or not at all.
        if context.accumulates and split.is_whole and not self._model.wrappers and not self._has_budget:
            gradient_bytes = sum(parameter.nbytes for parameter in self._model.parameters if parameter.requires_grad)
            is_cast = is_autocast(self._model, self._options)
            if gradient_bytes > verdict.workload.activation_bytes(split.elements(), is_cast=is_cast):
                return _MORE_MEMORY
        return None

    def _has_too_little_padding_for_gpu(
        self, context: BatchContext, split: Split, verdict: SkipVerdict
    ) -> Refusal | None:
        """Return a refusal if this batch would not gain. That needs its values on the host."""
        if verdict.workload is None:
            return None
        batches = (microbatch.batch for microbatch in split.microbatches)
        real = sum(Padding(batch, context.sides_of).real_share() * elements_of(batch) for batch in batches)
        computed = real / max(1, split.elements()) * verdict.per_token
        return None if self._is_faster_on_gpu(split, verdict, computed) else _TOO_LITTLE_PADDING

    def _is_faster_on_gpu(self, split: Split, verdict: SkipVerdict, computed: float) -> bool:
        assert verdict.workload is not None
        return verdict.workload.is_faster(
            split.elements(),
            computed,
            microbatches=len(split.microbatches),
            is_cast=is_autocast(self._model, self._options),
            gpu=self._model.device,
            half=half_dtype(self._model, self._options),
        )

    def without_skipping(
        self, context: BatchContext, split: Split, retry: Retry, *, is_small: bool = False
    ) -> FastPath | None:
        """Return the fast dropout and the fast kernels alone, if the batch may gain from any.

        ``is_small`` says that it is too small for microbatches or for skipping.
        """
        verdict = self.verdicts[context.kind]
        if self._has_budget or not self._is_cpu:  # a budget has measured the forward as it is written
            return None
        is_unchecked_beside_ranks = self._model.communicates and split.verdict is None
        if is_unchecked_beside_ranks and not self._model.has_plain_ddp():
            return None
        if not allows_function_mode(self._model.all_modules()):  # and no check would show the difference
            return None
        if verdict.expects_idle(context.elements, context.number):
            return None
        work = self._work_of(context)
        parts = self._usable(
            [kernel for kernel in KERNELS if not is_small or kernel.gains_in_small_forward(work)], context
        )
        has_dropout = self._options.tuning.fast_dropout and any(module.training for module in self._model.modules)
        if has_dropout and not is_small:
            parts.add(DROPOUT)
        parts = verdict.allowed(parts) - retry.refusals.keys()
        if not parts or self._against_fast_path(context):
            return None
        if is_unchecked_beside_ranks and Feature.FAST_CONVOLUTIONS not in parts:  # the others gain too little
            return None
        verdict.note_tried(context.number)
        return FastPath(verdict, parts, context.sides_of, is_verified=is_unchecked_beside_ranks)

    def _work_of(self, context: BatchContext) -> float:
        """Return that of a batch's forward, which is infinite unless a check has counted it."""
        verdict = self._of_splitting.get(context.kind)
        measured = None if verdict is None else verdict.evidence.cost
        return math.inf if measured is None else measured.per_element * context.elements

    def _usable(self, kernels: Iterable[type[Kernel]], context: BatchContext) -> set[Feature]:
        """Return the features of those among some kernels that are switched on and suit the model."""
        switched_on = [kernel for kernel in kernels if self._options.tuning.is_on(kernel.option)]
        suitable = [kernel for kernel in switched_on if kernel.suits(self._model.modules)]
        features = set()
        for kernel in suitable:
            if reason := self_tests.obstacle(kernel.interfaces):
                self._unsupported[kernel.feature] = Refusal(Code.TORCH_INTERFACE, reason, kernel.feature)
            elif not kernel.needs_16_bits or self.has_16_bits(context):
                features.add(kernel.feature)
        return features

    def _against_fast_path(self, context: BatchContext) -> Refusal | None:
        """Return why no operator may be rewritten in this kind of batch, if none may."""
        if self._model.is_compiled() or any(map(has_compiled_parts, self._model.others.values())):
            return _COMPILED
        verdict = self.verdicts.get(context.kind)
        if verdict is not None and TOKENS in verdict.refused:  # the loss calls a compiled function
            return verdict.refused[TOKENS]
        if reason := self_tests.obstacle(self_tests.FAST_PATH):
            return Refusal(Code.TORCH_INTERFACE, reason, TOKENS)
        return None
