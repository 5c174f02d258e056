"""Chooses the microbatches of a batch: as the gradient check and the cost model allow, or as the user has asked."""

from __future__ import annotations

from dataclasses import replace

import torch

from wavelet._utils._torch import self_tests
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch import cost
from wavelet.batch.rows import Rows
from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.decisions.stored import ByKind
from wavelet.devices import Cpu, Device
from wavelet.engine.common.options import Options
from wavelet.engine.runner.choosing.fast_paths import FastPaths
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.loss import arithmetic_of, is_autocast, precision_of_checks
from wavelet.engine.runner.model import Model
from wavelet.exchange.counts import REPORTED
from wavelet.optimizations.microbatches import weighting
from wavelet.optimizations.microbatches.check_runs import CheckLimit
from wavelet.optimizations.microbatches.retry import Retry
from wavelet.optimizations.microbatches.split import Split, SplitRequest
from wavelet.optimizations.microbatches.splitter import Splitter
from wavelet.optimizations.microbatches.verdict import Verdict
from wavelet.safety.state.module_changes import CALLS_DDP
from wavelet.waves.schedules.schedule import WHOLE_BY_OPTIONS

_NOT_WANTED = Refusal(Code.NOT_WANTED, WHOLE_BY_OPTIONS)
_ON_GPU = Refusal(Code.SLOWER_ON_GPU, "a GPU keeps batches whole, so that its kernels stay large")
_CASTS = Refusal(
    Code.MORE_MEMORY, "under DDP and autocast each microbatch would hold its own 16-bit copy of the weights"
)
_JOINED = Refusal(
    Code.COMMUNICATES, "DistributedDataParallel communicates during the backward, which would hold all microbatches"
)


class SplitChooser:
    """Makes the `Split` of each batch. The methods' ``retry`` holds what earlier attempts at the batch have given up.

    Args:
        verdicts: The verdicts on splitting, for each kind of batch.
        fast_paths: Tells the cost model what skipping would save.

    Attributes:
        splitter: Runs the gradient check, and splits batches.
    """

    def __init__(
        self, model: Model, device: Device, options: Options, verdicts: ByKind[Verdict], fast_paths: FastPaths
    ) -> None:
        self._model = model
        self._options = options
        self._verdicts = verdicts
        self._fast_paths = fast_paths
        self._is_cpu = isinstance(device, Cpu)
        self._is_bounded = fast_paths.parts.is_bounded
        self.splitter = Splitter(model.module, options.loss, device, model.others, precision_of_checks(options))

    def request(self, context: BatchContext, limit: CheckLimit | None) -> SplitRequest:
        """Return how the options and the device want a batch to be split."""
        tuning = self._options.tuning
        threads = torch.get_num_threads()
        return SplitRequest(
            count=None if tuning.microbatches == "auto" else tuning.microbatches,
            min_count=1,
            trim=tuning.trim,
            threads=cost.wave_threads(is_on_gpu=False),
            overlaps=self._is_cpu and threads > 1 and not self._model.wrappers,
            padding_ids=context.padding_ids,
            sides_of=context.sides_of,
            can_repeat=context.can_repeat,
            is_on_gpu=not self._is_cpu,
            batch_number=context.number,
            resting_bytes=self._model.training_bytes(),
            needs_weighting=context.weighs_ranks,
            num_overlapping=context.num_overlapping,
            limit=limit,
            is_audited=limit is None and self._is_audited_alone(context),
            arithmetic=arithmetic_of(self._model, self._options),
        )

    def choose(
        self, context: BatchContext, request: SplitRequest, retry: Retry, refusal: Refusal | None
    ) -> tuple[Split, Verdict | None]:
        """Split a batch as far as that is known to be right, or as the user has asked.

        ``refusal`` says why no check may run, if none may. The verdict on this kind of batch is then None.
        """
        batch = context.batch
        verdict = None if refusal else self._verdicts[context.kind]
        if retry.must_stay_whole:
            return Split.whole(batch, retry.refusals[Feature.SPLIT]), verdict
        if request.count == 1:
            fast_path_refusal = refusal if self._options.tuning.has_fast_path else None
            return Split.whole(batch, fast_path_refusal or _NOT_WANTED), verdict
        if verdict is not None:
            refusal = self._against_splitting(request, verdict, retry)
        if refusal and request.count is None:
            return Split.whole(batch, refusal), verdict

        rows = context.rows
        if isinstance(rows, Refusal):
            if request.count:
                raise ValueError(f"microbatches={request.count} was asked for, but {rows.text}.")
            return Split.whole(batch, rows), verdict
        if refusal:
            split = Split.whole(batch, refusal)
        else:
            assert verdict is not None
            split = self.checked(context, verdict, request, retry)

        # A first check may just have shown that the forward casts the weights, or calls a DDP outside the model.
        if (
            split.verdict is not None
            and self._model.wrappers
            and casts_weights(self._model, self._options, split.verdict)
        ):
            return Split.whole(batch, _CASTS), verdict
        if self._model.calls_outside_ddp():
            return Split.whole(batch, CALLS_DDP), None

        if request.count and split.is_whole:
            split = self._forced(rows, request.count, split)
        return split, verdict

    def checked(self, context: BatchContext, verdict: Verdict, request: SplitRequest, retry: Retry) -> Split:
        """Split a batch if the gradient check and the cost model allow it. The caller rules out other obstacles."""
        assert isinstance(context.rows, Rows)
        # The cost model must know what skipping saves before it chooses.
        if (measured := self._fast_paths.check_if_due(context, retry)) and verdict.evidence.cost is None:
            verdict.note_cost(measured)
        is_audited = request.is_audited and not self._fast_paths.has_16_bits(context)
        request = replace(
            request,
            skipping=self._fast_paths.cost_of_skipping(context, retry),
            skipping_has_failed=self._fast_paths.has_skipping_failed(context, retry),
            is_audited=is_audited,
        )
        with self._model.without_ddp():
            split = self.splitter.split(context.rows, verdict, request)
        if split.is_trimmed and (refusal := retry.refusals.get(Feature.TRIM)):
            return split.untrimmed(context.rows).with_note(f"padding stays because {refusal.text}")
        return split

    def counts(self, context: BatchContext, samples: int, targets: float | None) -> dict[str, float]:
        """Return the counts that a batch's loss may be a mean over. ``targets`` counts any cross-entropy's targets."""
        counts = {} if targets is None else {REPORTED: targets}
        verdict = self._verdicts.get(context.kind) if self._verdicts else None  # a tiny model never needs the kind
        if verdict is None or not verdict.evidence.weightings:
            return counts
        counts |= weighting.count(context.batch, samples, context.padding_ids)
        return {name: count for name, count in counts.items() if name in verdict.evidence.weightings}

    def _is_audited_alone(self, context: BatchContext) -> bool:
        """Whether a gradient check may leave its comparison of the whole batch to the audit that follows it.

        It may not if audits are off, or if other ranks or overlapping batches rely on the check's result before then.
        """
        has_company = context.weighs_ranks or self._model.is_sharded or context.num_overlapping > 1
        return context.tuning.audit is not None and not has_company

    def _against_splitting(self, request: SplitRequest, verdict: Verdict, retry: Retry) -> Refusal | None:
        """Return a reason against splitting that holds whatever a check would show, or None."""
        if refusal := retry.refusals.get(Feature.SPLIT):
            return refusal
        if refusal := self._model.batch_norm():
            return refusal
        if reason := self_tests.obstacle(self_tests.MICROBATCHES):
            return Refusal(Code.TORCH_INTERFACE, reason)
        if self._is_bounded and self._model.wrappers:
            return _JOINED
        if request.count or request.needs_microbatches:  # even where they are slower
            return None
        if request.is_on_gpu:
            return _ON_GPU
        return _CASTS if self._model.wrappers and casts_weights(self._model, self._options, verdict) else None

    def _forced(self, rows: Rows, count: int, whole: Split) -> Split:
        """Split a batch that would stay whole, because the user has asked for ``count`` microbatches."""
        min_rows = 2 if self._model.batch_norm() else 1  # BatchNorm raises on one sample
        possible = min(count, rows.size // min_rows)
        if possible < count and self._model.communicates:
            raise ValueError(
                f"microbatches={count} needs a larger batch than {rows.size} samples, since every rank must run as "
                "many backwards."
            )
        if possible < 2:
            return whole
        reason = f"microbatches={count} was asked for, although {whole.reason}"
        warn(
            f"{reason}. The gradient is the mean over the microbatches, and may differ from the whole batch's.",
            ScheduleWarning,
        )
        groups = [group.tolist() for group in torch.arange(rows.size).tensor_split(possible)]
        return Split.unchecked(rows, groups, reason)


def casts_weights(model: Model, options: Options, verdict: Verdict) -> bool:
    """Whether each forward keeps 16-bit copies of the weights, which microbatches that are joined would add up."""
    return is_autocast(model, options) or verdict.casts_weights
