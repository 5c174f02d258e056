"""Chooses the parts of the fast path for a batch: skipping, the fast dropout, the chunked loss and fast kernels."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import reduce
from types import MappingProxyType
from typing import NamedTuple

from wavelet._utils._torch import processor, self_tests
from wavelet.batch import cost
from wavelet.batch.cost import elements_of
from wavelet.batch.layouts import Padding
from wavelet.batch.padding import unmarked_padding
from wavelet.batch.rows import fields_of
from wavelet.decisions.refusal import Code, Feature, Refusal, Scope
from wavelet.decisions.stored import ByKind
from wavelet.devices import Cpu, Device
from wavelet.engine.common.options import Options
from wavelet.engine.runner.choosing.parts import OF_SKIPPING, ONLY_ON_CPU, TOO_SMALL, Parts, why_idle
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.loss import arithmetic_of, half_dtype, is_autocast, precision_of_checks
from wavelet.engine.runner.model import Model
from wavelet.model.compiling import has_compiled_parts
from wavelet.optimizations.kernels.attention import FastAttention
from wavelet.optimizations.kernels.channels_last import ChannelsLast
from wavelet.optimizations.kernels.reasons import IMAGES_IN_16_BITS
from wavelet.optimizations.kernels.registry import KERNELS, parts_without_skipping
from wavelet.optimizations.ledger import CHUNKS, DROPOUT, IMAGE_KERNELS, PACKED_ATTENTION, PREFIXES, TOKENS
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import SkippingCost, Split
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.optimizations.skipping.gain import SkippingGain
from wavelet.optimizations.skipping.masks import takes_mask
from wavelet.optimizations.skipping.skipper import TOO_FEW_FOR_SIZE, Skipper, SkipRequest
from wavelet.optimizations.skipping.verdict import SkipVerdict
from wavelet.safety.checks.operator_observer import allows_function_mode

_UNCONFIRMED = Refusal(Code.TOO_LITTLE_TO_SKIP, "the checked samples have given it nothing to do")
_NOT_WANTED = Refusal(Code.NOT_WANTED, "the options leave skipping off", TOKENS)
_NOTHING_TO_SKIP = Refusal(Code.TOO_LITTLE_TO_SKIP, "the batch has no tokens or features that can be skipped", TOKENS)
_EVALUATES = Refusal(Code.NOT_FASTER, "the model is in evaluation mode", DROPOUT)
TORCHS_ENCODER = Refusal(Code.NOT_FASTER, "an nn.TransformerEncoder in evaluation mode takes torch's own fused path")
_TOO_LITTLE_BESIDE_IMAGES = Refusal(Code.NOT_FASTER, "a convolutional network in 16 bits has too little work for it")
_EARLIER_IMAGES_IN_16_BITS = IMAGES_IN_16_BITS._replace(
    text="the convolutions computed in 16 bits in an earlier batch, and only a resumed run looks at them again"
)
_COMPILED = Refusal(Code.COMPILED, "a module is compiled", TOKENS)
_AS_FAST = Refusal(Code.NOT_FASTER, "microbatches alone are predicted to be about as fast, in less memory", TOKENS)
_SLOWER_ON_GPU = Refusal(Code.SLOWER_ON_GPU, "skipping is predicted to gain nothing on a GPU", TOKENS)
_TOO_LITTLE_PADDING = Refusal(
    Code.TOO_LITTLE_TO_SKIP, "the batch has too little padding to gain from skipping on a GPU", TOKENS
)
_MORE_MEMORY = Refusal(
    Code.MORE_MEMORY, "keeping the accumulated gradient apart would take more memory than the plain loop", TOKENS
)


class FastChoice(NamedTuple):
    """A batch's fast path.

    Args:
        path: The fast path, or None if no part of it is left.
        refusals: The reason for each missing part that suits the model. Empty if the batch may have no fast path at
            all.
        unskipped: The reason why the batch skips nothing although it was meant to, or None.
    """

    path: FastPath | None = None
    refusals: Mapping[Feature, Refusal] = MappingProxyType({})
    unskipped: Refusal | None = None

    def notes_on(self, split: Split) -> Iterator[str]:
        """Yield clauses that say why a kernel has failed and why nothing is skipped, unless ``split`` says so."""
        for kernel in KERNELS:
            refusal = self.refusals.get(kernel.feature)
            if refusal is None or refusal.repeats(self.refusals.get(TOKENS)):
                continue
            if refusal.scope is Scope.FOREVER or refusal.code is Code.TORCH_INTERFACE:
                yield refusal.as_note()
        if self.unskipped is not None and not self.unskipped.repeats(split.refusal):
            consequence = "all tokens are computed" if split.is_whole else "nothing is skipped"
            yield f"{consequence} because {self.unskipped.text}"

    def explained_in(self, split: Split) -> Split:
        """Add those clauses to the reason of a split."""
        return reduce(Split.with_note, self.notes_on(split), split)


def is_lasting(unskipped: Refusal | None) -> bool:
    """Whether the reason against skipping, if there is one, is independent of the data of one batch."""
    return unskipped is None or unskipped.code in (Code.COMPILED, Code.SLOWER_ON_GPU, Code.TOO_SMALL)


def _why_still_idle(verdict: SkipVerdict, part: Feature) -> Refusal:
    """Return why a kernel had nothing to do when it was last tried, as a cause that outlasts one batch."""
    reason = verdict.declined.get(part) or Refusal(Code.NOT_FASTER, why_idle(part))
    return reason._replace(code=Code.NOT_FASTER) if reason.code is Code.TOO_LITTLE_TO_SKIP else reason


def _against_kernels_beside_16_bit_images(verdict: SkipVerdict, unskipped: Refusal) -> dict[Feature, Refusal]:
    """Return the refusals for a convolutional network in 16 bits, which must not pay for audits of idle kernels.

    The kernels of attention and of 16-bit products get one try, since such a network may have much work for them.
    """
    refusals: dict[Feature, Refusal] = {}
    if verdict.idle and not verdict.busy:
        refusals = {part: _why_still_idle(verdict, part) for part in parts_without_skipping()}
    elif unskipped.code is Code.TOO_SMALL:
        refusals = dict.fromkeys(parts_without_skipping(), TOO_SMALL)
    refusals |= dict.fromkeys((DROPOUT, Feature.FAST_PRODUCTS), _TOO_LITTLE_BESIDE_IMAGES)
    reason = _EARLIER_IMAGES_IN_16_BITS if verdict.is_idle_for_16_bit_images else IMAGES_IN_16_BITS
    return refusals | dict.fromkeys(IMAGE_KERNELS, reason)


class FastPaths:
    """Makes the `FastPath` of each batch. That object runs one attempt with skipping and the fast kernels.

    The methods take the batch as ``context`` and its microbatches as ``split``. Their ``retry`` holds the parts that
    earlier attempts at this batch have given up.

    Args:
        split_verdicts: The gradient check's verdicts, which have the cost of a forward and say whether it casts
            weights.

    Attributes:
        skipper: Runs the check for skipping.
        verdicts: The verdicts on the fast path, for each kind of batch.
    """

    def __init__(
        self,
        model: Model,
        device: Device,
        options: Options,
        verdicts: ByKind[SkipVerdict],
        split_verdicts: ByKind[Verdict],
        *,
        is_bounded: bool,
    ) -> None:
        self._split_verdicts = split_verdicts
        self._model = model
        self._options = options
        self._is_cpu = isinstance(device, Cpu)
        self._is_bounded = is_bounded
        self.parts = Parts(model, options.tuning, self._is_cpu, is_bounded)
        precision = precision_of_checks(options)
        self.skipper = Skipper(
            model.module,
            options.loss,
            device,
            model.others,
            precision,
            has_one_forward=True,
        )
        self.verdicts = verdicts

    def against_skipping(self, context: BatchContext) -> Refusal | None:
        """Return a refusal unless the options allow skipping, and there are tokens or features to skip."""
        if not self._options.tuning.skip:
            return _NOT_WANTED
        if not (self._model.has_tokens or self._skips_floats(context)):
            return _NOTHING_TO_SKIP
        return None

    def may_gain_by_padding(self, context: BatchContext) -> bool:
        """Whether a batch may gain from skipping, although an earlier one of at least its size has run plainly."""
        if not self._is_cpu or self.against_skipping(context):
            return False
        verdict = self.verdicts.get(context.kind)
        if verdict is None:  # no batch has been offered the fast path
            return False
        if verdict.forward is None:  # float features are not checked until a batch has padding in them
            return not self._model.has_tokens and not verdict.checks.has_run
        if verdict.refusal is not None and verdict.refusal.code is not Code.TOO_LITTLE_TO_SKIP:
            return False
        gain = self._gain(context)
        return gain.is_large() and (not gain.shows_lengths or gain.pays())

    def has_16_bits(self, context: BatchContext) -> bool:
        """Whether the forward computes in 16 bits. Only a check shows an autocast inside the model or the loss."""
        verdicts = self.verdicts.get(context.kind), self._split_verdicts.get(context.kind)
        has_seen_casts = any(verdict is not None and verdict.casts_weights for verdict in verdicts)
        if has_seen_casts or is_autocast(self._model, self._options) or self._model.has_16_bit_weights:
            return True
        return self._is_cpu and processor.current().rounds_any_float32()

    def has_16_bit_images(self, context: BatchContext) -> bool:
        """Whether this is a convolutional network in 16 bits on a CPU. Only a batch shows an autocast inside it."""
        if not self._is_cpu:
            return False
        verdict = self.verdicts.get(context.kind)
        if verdict is not None and verdict.is_idle_for_16_bit_images:
            return True
        is_rounded = is_autocast(self._model, self._options) or processor.current().rounding_of_float32("conv")
        return bool(is_rounded) and ChannelsLast.suits(self._model.modules)

    def obstacle(self, context: BatchContext, retry: Retry) -> Refusal | None:
        """Return a reason against skipping that holds whatever a check would show, or None."""
        return self._against_fast_path(context) or retry.refusals.get(TOKENS)

    def cost_of_skipping(self, context: BatchContext, retry: Retry) -> SkippingCost | None:
        """Return the cost of skipping with the parts that a check has confirmed; None unless the batch may skip."""
        verdict = self.verdicts.get(context.kind)
        if verdict is None or verdict.refusal or self.against_skipping(context) or self.obstacle(context, retry):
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
        if self.against_skipping(context) or self.obstacle(context, retry):
            return None
        path = self._build(context, retry, {}, skips=True).path
        assert path is not None
        request = SkipRequest(context.batch, context.rows, self._gain(context), path, context.number)
        if not self.skipper.is_due(request):
            return None
        request = request._replace(path=self._for_skipping(context, path))
        with self._model.without_ddp():
            return self.skipper.check(request)

    def choose(self, context: BatchContext, split: Split, retry: Retry) -> FastChoice:
        """Return a batch's fast path, with skipping if that is allowed and pays."""
        if split.is_forced or retry.cause is not None:
            return FastChoice()
        if split.refusal is not None and split.refusal.code is Code.TOO_SMALL:
            return self._for_small_batch(context, split, retry, split.refusal)
        if refusal := self.against_skipping(context):
            return self.without_skipping(context, split, retry, refusal)._replace(unskipped=self._unmarked(context))
        refusal = self.obstacle(context, retry) or self._check_and_weigh(context, split, retry)
        if refusal is None:
            return self.with_skipping(context, retry)
        return self.without_skipping(context, split, retry, refusal)._replace(unskipped=refusal)

    def with_skipping(self, context: BatchContext, retry: Retry) -> FastChoice:
        """Return the fast path of a batch that the verdict allows to skip."""
        chosen = self._build(context, retry, {}, skips=True)
        assert chosen.path is not None
        path = self._for_skipping(context, chosen.path).as_checked()
        unconfirmed = {part: _UNCONFIRMED.of(part) for part in chosen.path.parts if part not in path.parts}
        return FastChoice(path, {**chosen.refusals, **unconfirmed})

    def without_skipping(self, context: BatchContext, split: Split, retry: Retry, unskipped: Refusal) -> FastChoice:
        """Return the fast dropout and the fast kernels alone. ``unskipped`` is the reason why nothing is skipped."""
        verdict = self.verdicts[context.kind]
        alone = parts_without_skipping()
        refusals = dict.fromkeys(OF_SKIPPING, unskipped)
        if refusal := self._against_kernels_alone(context):
            refusals |= dict.fromkeys(alone, refusal)
        elif self.has_16_bit_images(context):
            refusals |= _against_kernels_beside_16_bit_images(verdict, unskipped)
        elif verdict.expects_idle(context.elements, context.number):
            refusals |= {part: _why_still_idle(verdict, part) for part in alone}
        elif unskipped.code is Code.TOO_SMALL:
            gaining = self._kernels_for_small_batch(context, verdict)
            refusals |= {part: TOO_SMALL for part in alone if part not in gaining}
        if not any(module.training for module in self._model.modules):
            refusals[DROPOUT] = _EVALUATES
        # A forward that leaves out DDP, or that all ranks of FSDP may repeat, is verified by its check or else here.
        is_verified = self._model.communicates and split.verdict is None
        chosen = self._build(context, retry, refusals, skips=False, is_verified=is_verified)
        if chosen.path is not None:
            verdict.note_tried(context.number)
        return chosen

    def is_tiny(self, context: BatchContext) -> bool:
        """Whether no optimization could gain, even if every parameter met every element of the batch."""
        if not cost.is_tiny(self._model.size, context.elements, cost.wave_threads(is_on_gpu=not self._is_cpu)):
            return False
        return not self.parts.gains_in_small_forward(cost.most_work(self._model.size, context.elements))

    def _gain(self, context: BatchContext) -> SkippingGain:
        counts_host_time = self._is_cpu and not self._is_bounded
        return SkippingGain(
            context.batch,
            lambda: context.padding,
            self.verdicts[context.kind],
            counts_host_time,
            arithmetic_of(self._model, self._options),
        )

    def _has_too_little_padding(self, context: BatchContext) -> bool:
        """Whether skipping would slow this batch on a CPU, although a check has allowed it for this kind of batch."""
        gain = self._gain(context)
        parts = gain.verdict.allowed(gain.verdict.confirmed)
        if CHUNKS in parts:  # one batch with all of its logits would set the peak memory of the run
            return False
        if PREFIXES in parts or not gain.shows_lengths:  # the batch's padding does not tell what it saves
            return False
        return not gain.pays()

    def _for_small_batch(self, context: BatchContext, split: Split, retry: Retry, too_small: Refusal) -> FastChoice:
        """Return the kernels of a batch that gains neither from microbatches nor from skipping."""
        verdict = self.verdicts[context.kind]
        verdict.checks.count_batch()
        chosen = self.without_skipping(context, split, retry, too_small)
        if verdict.refusal is not None and verdict.ignores_padding:  # so a larger batch would not skip either
            return chosen._replace(refusals={**chosen.refusals, TOKENS: verdict.refusal})
        return chosen

    def _kernels_for_small_batch(self, context: BatchContext, verdict: SkipVerdict) -> set[Feature]:
        """Return the parts that may gain in a batch which is too small for microbatches and for skipping."""
        if gaining := self.parts.gains_in_small_forward(self._work_of(context)):
            return gaining | {DROPOUT}  # the dropout goes by the size of each call, and costs only the interception
        # The work may have grown since it was counted, as when the loss resizes its images in stages.
        if verdict.has_used_kernels(context.elements) or verdict.is_time_to_try(context.number):
            return self.parts.gains_in_small_forward(math.inf)
        return set()

    def _build(
        self,
        context: BatchContext,
        retry: Retry,
        batch_refusals: Mapping[Feature, Refusal],
        *,
        skips: bool,
        is_verified: bool = False,
    ) -> FastChoice:
        """Make a fast path of all parts that are not refused. Each refused part keeps its most lasting reason.

        ``batch_refusals`` has the refusals that hold for this batch alone.
        """
        verdict = self.verdicts[context.kind]
        verdict.end_refusals(context.number)
        skips_floats = skips and self._skips_floats(context)
        suitable = self.parts.refusals(has_16_bits=self.has_16_bits(context), skips_floats=skips_floats)
        refusals = {}
        for part, lasting in suitable.items():
            refusal = lasting or verdict.refused.get(part) or retry.refusals.get(part) or batch_refusals.get(part)
            if refusal is not None:
                refusals[part] = refusal.of(part)
        parts = suitable.keys() - refusals.keys()
        if not parts:
            return FastChoice(refusals=refusals)

        sharded = self._model.sharded_modules()
        path = FastPath(
            verdict,
            parts,
            context.sides_of,
            sharded,
            is_bounded=self._is_bounded,
            is_on_gpu=not self._is_cpu,
            is_verified=is_verified,
        )
        return FastChoice(path, refusals)

    def _for_skipping(self, context: BatchContext, path: FastPath) -> FastPath:
        """Add what only skipping must know of the model."""
        model, tuning = self._model, self._options.tuning
        skips_floats = self._skips_floats(context)
        # FSDP's hooks must be the only ones, and a hook would keep a budget from making microbatches inside modules.
        may_hook = not path.sharded and not self._is_bounded
        before_sequences = model.all_modules() if skips_floats else model.above_embeddings()
        return replace(
            path,
            masked=list(filter(takes_mask, before_sequences)) if may_hook else (),
            early={id(weight) for name, weight in model.tree.named_parameters if name in path.verdict.early},
            weight_names={id(weight): name for name, weight in model.tree.named_parameters},
            is_audited=tuning.audit is not None,
            skips_floats=skips_floats,
        )

    def _skips_floats(self, context: BatchContext) -> bool:
        """Whether the batch has padded sequences of floats that may be skipped.

        A budget has not measured such skipping, FSDP's ranks would not agree on it, and a failed batch must be
        repeatable.
        """
        is_possible = self._is_cpu and not self._is_bounded and not self._model.is_sharded and context.can_repeat
        return is_possible and context.has_padded_floats

    def _unmarked(self, context: BatchContext) -> Refusal | None:
        """Return why a model without tokens computes what looks like padding, if the batch has any."""
        if not self._options.tuning.skip or self._model.has_tokens or context.has_padded_floats:
            return None
        if name := unmarked_padding(fields_of(context.batch)):
            text = f"no mask or lengths hide the zeros at the ends of {name!r}, so the result may depend on the padding"
            return Refusal(Code.NOT_PADDING, text, TOKENS)
        return None

    def _check_and_weigh(self, context: BatchContext, split: Split, retry: Retry) -> Refusal | None:
        """Count the batch, after a check if one is due. Return why it does not skip, or None."""
        if not split.needs_skipping:
            return _AS_FAST
        verdict = self.verdicts[context.kind]
        if self._never_gains_on_gpu(context, split, verdict) is None:
            self.check_if_due(context, retry)
        verdict.checks.count_batch()
        if verdict.refusal is None and self._has_too_little_padding(context):
            return TOO_FEW_FOR_SIZE
        return (
            verdict.refusal
            or self._never_gains_on_gpu(context, split, verdict)
            or self._has_too_little_padding_for_gpu(context, split, verdict)
        )

    def _never_gains_on_gpu(self, context: BatchContext, split: Split, verdict: SkipVerdict) -> Refusal | None:
        """Return why the GPU's cost model advises against skipping whatever the padding is, or None."""
        if verdict.workload is None:
            return None
        if not self._is_faster_on_gpu(split, verdict, cost.LEAST_COMPUTED):
            return _SLOWER_ON_GPU
        # Otherwise the earlier gradients are kept apart anyway, or not at all.
        if context.accumulates and split.is_whole and not self._model.wrappers and not self._is_bounded:
            gradient_bytes = sum(parameter.nbytes for parameter in self._model.parameters if parameter.requires_grad)
            is_cast = is_autocast(self._model, self._options)
            if gradient_bytes > verdict.workload.activation_bytes(split.elements(), is_cast=is_cast):
                return _MORE_MEMORY
        return None

    def _has_too_little_padding_for_gpu(
        self, context: BatchContext, split: Split, verdict: SkipVerdict
    ) -> Refusal | None:
        """Return a refusal if this batch would not gain from skipping. This reads the batch's values on the host."""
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

    def _against_kernels_alone(self, context: BatchContext) -> Refusal | None:
        """Return why a forward that skips nothing should get no fast kernels either, or None."""
        if not self._is_cpu:
            return ONLY_ON_CPU
        if self.is_tiny(context):  # under a budget, a tiny batch takes no shortcut
            return TOO_SMALL
        if not allows_function_mode(self._model.all_modules()):  # and no check would show the difference
            return TORCHS_ENCODER
        return self._against_fast_path(context)

    def _work_of(self, context: BatchContext) -> float:
        """Return the work of a batch's forward, or infinity if no check has counted it."""
        verdict = self._split_verdicts.get(context.kind)
        measured = None if verdict is None else verdict.evidence.cost
        return math.inf if measured is None else measured.per_element * context.elements

    def _against_fast_path(self, context: BatchContext) -> Refusal | None:
        """Return why no operator may be rewritten in this kind of batch, or None."""
        if self._model.is_compiled() or any(map(has_compiled_parts, self._model.others.values())):
            return _COMPILED
        verdict = self.verdicts.get(context.kind)
        if verdict is not None and TOKENS in verdict.refused:  # the loss calls a compiled function
            return verdict.refused[TOKENS]
        if reason := self_tests.obstacle(self_tests.FAST_PATH):
            return Refusal(Code.TORCH_INTERFACE, reason, TOKENS)
        return None
