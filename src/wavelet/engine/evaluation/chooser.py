"""Choosing the features of an evaluated batch. It stays whole, so the fast path is all that it can have."""

from __future__ import annotations

from collections.abc import Collection
from itertools import chain

from torch import nn

from wavelet._utils._torch import processor
from wavelet._utils.blame import delegate
from wavelet.batch import cost
from wavelet.decisions.purpose import EVALUATION
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.engine.evaluation.attempts import EvaluatedOperators, EvaluatedPath
from wavelet.engine.runner.choosing.choice import MAX_KINDS, BatchChoice
from wavelet.engine.runner.choosing.chooser import Chooser
from wavelet.engine.runner.choosing.fast_paths import TORCHS_ENCODER, FastChoice, is_lasting
from wavelet.engine.runner.choosing.listing import Listing
from wavelet.engine.runner.choosing.parts import TOO_SMALL
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.loss import arithmetic_of
from wavelet.model.module_contents import Withheld
from wavelet.optimizations.microbatches.check_runs import CheckLimit
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import Split
from wavelet.waves.schedules import Schedule

NOT_ON_CPU = Refusal(Code.SLOWER_ON_GPU, "evaluation is optimized only for a model whose weights are all on the CPU")
_WHOLE = Refusal(Code.NOT_FASTER, "evaluation keeps batches whole")
_NO_KERNEL = Refusal(Code.NOT_FASTER, "the batch has nothing to skip, and no kernel is in use")
_COMMUNICATES = Refusal(Code.COMMUNICATES, "the model's forward may communicate with other ranks")
_LAZY = Refusal(Code.LAZY_PARAMETERS, "the model has lazy parameters")
_COMPILED = Refusal(Code.COMPILED, "a module is compiled")
_TOO_MANY_KINDS = Refusal(Code.TOO_MANY_KINDS, f"more than {MAX_KINDS} differently structured batches were checked")
_SAVED_BY_IMAGE_KERNELS, _SAVED_BY_OTHER_KERNELS = 0.15, 0.03
"""The share of a forward's time that kernels are expected to save without skipping. The first share is low enough to
leave light networks such as MobileNetV2 without kernels, whose host time they would not win back."""


class EvaluationChooser(Chooser):
    """Gives a batch the fast path, or else leaves it to the plain loop."""

    path_type = EvaluatedPath

    def choose(self, context: BatchContext, retry: Retry, limit: CheckLimit | None = None) -> BatchChoice:
        """Choose the next attempt at a batch. ``limit`` is ignored, since no gradient check runs."""
        for parameter in self._model.parameters:
            if isinstance(parameter, Withheld):  # an asynchronous engine trains it, and skipping needs a plain tensor
                delegate(parameter.drain_engine)
        if refusal := self.against_checks(context):
            self._shortcuts.add(context, refusal)
            return BatchChoice.plain(context.batch, refusal)
        if refusal := retry.refusals.get(Feature.SPLIT) or self._model.batch_norm():  # its statistics need exact bits
            return BatchChoice.plain(context.batch, refusal)

        plain = BatchChoice.plain(context.batch, _WHOLE)
        fast = self._paying_fast_path(context, plain.split, retry)
        if refusal := self.against_checks(context):  # a check may have found further modules, or a side effect
            return BatchChoice.plain(context.batch, refusal)
        reason = "; ".join(fast.notes_on(plain.split))  # that the batch is whole costs no gain, and goes unsaid
        split = plain.split._replace(reason=reason)
        if fast.path is not None:
            return plain._replace(split=split, features=(EvaluatedOperators(fast.path),), refusals=fast.refusals)
        refusal = fast.unskipped or _NO_KERNEL._replace(text=reason or _NO_KERNEL.text)
        if not retry.refusals and is_lasting(fast.unskipped):
            self._shortcuts.add(context, refusal)
        return BatchChoice.plain(context.batch, refusal)._replace(refusals=fast.refusals)

    def against_checks(self, context: BatchContext) -> Refusal | None:
        """Unlike in training, hooks on gradients are no obstacle."""
        model = self._model
        if model.communicates or model.calls_outside_ddp():
            return _COMMUNICATES
        if model.is_lazy:
            return _LAZY
        outside = (module.parameters() for module in model.others.values())
        if not all(parameter.is_cpu for parameter in chain(model.parameters, *outside)):
            return NOT_ON_CPU
        if model.is_compiled():
            return _COMPILED
        if any(isinstance(layer, nn.TransformerEncoderLayer) and not layer.training for layer in model.all_modules()):
            return TORCHS_ENCODER
        if context.kind not in self.fast_paths.verdicts and len(self.fast_paths.verdicts) >= MAX_KINDS:
            return _TOO_MANY_KINDS
        assert self._guard is not None
        return self._guard.refusal(context) or self._against_repeated_calls()

    def _paying_fast_path(self, context: BatchContext, split: Split, retry: Retry) -> FastChoice:
        """Return the fast path, unless it skips nothing and its kernels would save less than the host's time."""
        fast = self.fast_paths.choose(context, split, retry)
        if fast.path is None or fast.path.skips:
            return fast
        forward = self.fast_paths.cost_of_forward(context, fast.path)
        if isinstance(forward, Refusal):
            refusal = forward
        elif self._do_kernels_pay(context, forward, fast.path.parts):
            return fast
        else:
            refusal = TOO_SMALL
        refusals = {part: refusal.of(part) for part in fast.path.parts}
        return FastChoice(None, {**fast.refusals, **refusals}, fast.unskipped or refusal)

    def _do_kernels_pay(self, context: BatchContext, forward: cost.Cost, parts: Collection[Feature]) -> bool:
        forward = forward.computed_in(arithmetic_of(self._model, self._options))
        has_split_products = Feature.FAST_PRODUCTS in parts and processor.current().has_amx
        gains_much = forward.is_convolutional or has_split_products or Feature.WIDENED_PRODUCTS in parts
        saved = _SAVED_BY_IMAGE_KERNELS if gains_much else _SAVED_BY_OTHER_KERNELS
        return forward.pays_to_skip(context.elements, 1 - saved, cost.wave_threads(is_on_gpu=False), EVALUATION)


class EvaluationListing(Listing):
    """Lists only the optimizations that an evaluation can have."""

    def _refusals(
        self, schedule: Schedule, choice: BatchChoice, context: BatchContext, retry: Retry
    ) -> dict[Feature, Refusal | None]:
        refusals = dict(self._fast_path_refusals(schedule, choice, context, retry))
        refusals.pop(Feature.DROPOUT, None)
        return refusals
