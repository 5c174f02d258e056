"""Chooses a batch's microbatches, if any were asked for: as the check allows, or else as the user has insisted.

No decision reads a clock. They follow from the model, the batch and the number of threads.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils.phases import Phase
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch.rows import Rows
from wavelet.batch.samples import shared_out
from wavelet.devices import Device, move
from wavelet.engine.common.options import Options
from wavelet.engine.runner.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.loss import arithmetic_of, run_loss
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.scheduler import Scheduler
from wavelet.microbatches.finding import MAX_CHECKS, NO_PADDING_SEEN, Finding, LossCheck
from wavelet.microbatches.independence import NUM_SAMPLES
from wavelet.microbatches.merging import are_ambiguous
from wavelet.microbatches.microbatch import Result
from wavelet.microbatches.rehearsal import RehearsalClock
from wavelet.microbatches.split import Split, SplitRequest
from wavelet.microbatches.weighting import disagreement, do_agree
from wavelet.model.outputs import without_caches
from wavelet.tape.switches import Switches
from wavelet.waves.executor import without_autocast

TOO_SMALL = "the model and the batch are too small to gain"
_MAX_KINDS = 64
"""The most kinds of batch that are checked. Otherwise a batch with a unique string would be checked every time."""


class CheckLimit(NamedTuple):
    """How a check stays within a budget: the most samples that may run together, and a context that saves memory."""

    max_samples: int = NUM_SAMPLES
    saving: Callable[[], AbstractContextManager[None]] = nullcontext


class Chooser:
    """Makes a `BatchChoice` for each batch that no budget restricts, and the `Split` for one that a budget does.

    Args:
        switches: The options of the tape, or None.

    Attributes:
        findings: What the checks have found, for each kind of batch.
        num_dealt: The parts of each update's last batch in a run that began with state version 4, and otherwise 1.
        may_split: Whether any request may lead to microbatches.
    """

    def __init__(
        self,
        model: Model,
        device: Device,
        options: Options,
        waves: int,
        switches: Switches | None,
        clock: RehearsalClock,
    ) -> None:
        self._model = model
        self._device = device
        self._switches = switches
        self.options = options
        self.waves = waves
        self.clock = clock
        self.scheduler = Scheduler(model, options, waves)
        self.findings: dict[str, Finding] = {}
        self.num_dealt = 1
        self.may_split = options.tuning.asks_for_microbatches or options.memory_limit is not None

    def choose(self, context: BatchContext, limit: Callable[[], CheckLimit] = CheckLimit) -> BatchChoice:
        """Choose how a batch runs. ``limit`` is called if a check is due."""
        if self.options.tuning.asks_for_microbatches:
            split = self.split(context, self.request(context, may_skip=True), limit)
        else:
            split = Split.whole(context.batch) if self.num_dealt == 1 else self._dealt(context)
        return BatchChoice(split, self.scheduler.schedule(split, context.overlapped_bytes), self._switches)

    def request(self, context: BatchContext, *, may_skip: bool) -> SplitRequest:
        """Return how the options and the device want a batch to be split."""
        tuning, model = self.options.tuning, self._model
        is_cpu = model.device.type == "cpu"
        skip = False if self._switches is None else self._switches.skip
        skips = may_skip and not model.is_sharded and (is_cpu if skip is None else skip)
        return SplitRequest(
            count=tuning.microbatches if isinstance(tuning.microbatches, int) else None,
            min_count=1,
            trims=tuning.trim and not skips,  # skipping is exact whatever the loss reads, and trimming is not
            skips=skips,
            overlaps=is_cpu and min(self.waves, torch.get_num_threads()) > 1 and not model.communicates,
            padding_ids=context.padding_ids,
            arithmetic=arithmetic_of(model, self.options),
        )

    def split(self, context: BatchContext, request: SplitRequest, limit: Callable[[], CheckLimit]) -> Split:
        """Split a batch as far as the check allows, or as the user has insisted."""
        batch, rows = context.batch, context.rows
        if request.count == 1:
            return Split.whole(batch, "the options ask for whole batches")
        if isinstance(rows, str):
            if request.count:
                raise ValueError(f"microbatches={request.count} was asked for, but {rows}.")
            return Split.whole(batch, rows)
        reason = self._against_check(context, request, rows)
        split = Split.whole(batch, reason) if reason else self._checked(context, request, rows, limit)
        return self._forced(rows, request.count, split) if request.count and split.is_whole else split

    def settle_outputs(self, context: BatchContext, finding: Finding, results: Sequence[Result]) -> bool:
        """Check again if a batch's results have shown that an output's merging is ambiguous, and return whether so."""
        if finding.num_checks >= MAX_CHECKS or not are_ambiguous(results, finding.outputs):
            return False
        assert not isinstance(context.rows, str)
        check = LossCheck(self._run_for_check, self._model.module, self._device, context.rows, context.padding_ids)
        with self.clock.timing(Phase.CHECKING):
            finding.outputs = check.settle_outputs(finding, results)
        finding.num_checks += 1
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the findings as plain values."""
        return {kind: finding.state_dict() for kind, finding in self.findings.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self.findings.clear()  # in place, since the runners of all waves share them
        self.findings.update((kind, Finding.from_state(stored)) for kind, stored in state.items())

    def _dealt(self, context: BatchContext) -> Split:
        """Split the last batch of an update as state version 4 did, so that such a run keeps its dropout masks."""
        rows = context.rows
        is_last = (context.number + 1) % self.options.settings.accumulate == 0
        if not is_last or self.options.tuning.microbatches:
            return Split.whole(context.batch)
        if isinstance(rows, str) or rows.size < 2 * self.num_dealt:  # that version gave each part two samples or more
            return Split.whole(context.batch)
        return Split.forced(rows, shared_out(rows.size, self.num_dealt), "the loaded run has split its batches so")

    def _against_check(self, context: BatchContext, request: SplitRequest, rows: Rows) -> str:
        """Return a reason against splitting that holds whatever a check would show, or an empty string."""
        model = self._model
        if rows.size < 2:
            return "the batch has only one sample"
        if reason := model.against_microbatches():
            return reason
        if context.kind not in self.findings and len(self.findings) >= _MAX_KINDS:
            return f"more than {_MAX_KINDS} differently structured batches have been checked"
        if request.count:
            return ""
        if model.is_compiled():
            return "the model is compiled, and microbatches of new shapes would compile it again"
        if request.min_count > 1:
            return ""
        if request.arithmetic is None:
            return "a GPU keeps batches whole, so that its kernels stay large"
        return TOO_SMALL if context.is_tiny else ""

    def _checked(
        self, context: BatchContext, request: SplitRequest, rows: Rows, limit: Callable[[], CheckLimit]
    ) -> Split:
        finding = self.findings.get(context.kind, Finding())
        # An inconclusive check is repeated at growing intervals, however often that takes.
        if finding.is_open and (finding.num_checks < MAX_CHECKS or context.number.bit_count() == 1):
            finding = self._check(context, request, rows, limit, finding)
        split = self._allowed(context, request, rows, finding)
        while finding.num_checks < MAX_CHECKS and _raises_question(split, context, request):
            earlier, finding = finding, self._check(context, request, rows, limit, finding)
            split = self._allowed(context, request, rows, finding)
            if finding.weightings == earlier.weightings:  # another check would take the same samples
                break
        if _depends_on_guess(split):
            return Split.whole(context.batch, "the checks could not tell what the loss is a mean over")
        return split

    def _check(
        self, context: BatchContext, request: SplitRequest, rows: Rows, limit: Callable[[], CheckLimit], known: Finding
    ) -> Finding:
        max_samples, saving = limit()

        def forward(batch: Any) -> tuple[Tensor, float | None, Mapping[str, Any]]:
            with saving():
                return self._run_for_check(batch)

        check = LossCheck(
            forward, self._model.module, self._device, rows, request.padding_ids, request.trims, max_samples
        )
        with self.clock.timing(Phase.CHECKING):
            self.findings[context.kind] = check.run(known)
        return self.findings[context.kind]

    def _allowed(self, context: BatchContext, request: SplitRequest, rows: Rows, finding: Finding) -> Split:
        if finding.refusal:
            return Split.whole(context.batch, finding.refusal)
        groups = request.divide_batch(rows, finding, context.sides)
        if len(groups) > 1:
            return Split.checked(rows, groups, finding, request)
        has_too_few = rows.size < 2 * finding.min_rows
        return Split.whole(context.batch, "the batch has too few samples" if has_too_few else TOO_SMALL)

    def _run_for_check(self, batch: Any) -> tuple[Tensor, float | None, Mapping[str, Any]]:
        """Call the loss in float32, where rounding hides less, unless a budget or 16-bit weights need autocast."""
        keeps_autocast = self.options.memory_limit is not None or self._model.has_16_bit_weights
        options = self.options if keeps_autocast else replace(self.options, autocast=None)
        with nullcontext() if keeps_autocast else without_autocast(self._model.device):
            loss, weight, outputs = run_loss(self._model, options, move(batch, None, copy=True))
        return loss, weight, without_caches(outputs)

    def _forced(self, rows: Rows, count: int, whole: Split) -> Split:
        """Split a batch that would stay whole, because the user has asked for ``count`` microbatches."""
        min_rows = 2 if self._model.batch_norm() else 1  # BatchNorm raises on one sample
        possible = min(count, rows.size // min_rows)
        if possible < count and self._model.reduces_each_backward:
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
        groups = [group.tolist() for group in torch.arange(rows.size, device="cpu").tensor_split(possible)]
        return Split.forced(rows, groups, reason)


def _depends_on_guess(split: Split) -> bool:
    """Whether the weightings that the checks have left would give the microbatches clearly different shares."""
    if split.finding is None or split.is_reported:
        return False
    return bool(disagreement(split.microbatches, split.finding.weightings).max() > split.finding.tolerance)


def _raises_question(split: Split, context: BatchContext, request: SplitRequest) -> bool:
    """Whether a batch differs from the checked samples in a way that calls for another check."""
    if split.finding is None:
        return False
    if not do_agree(split.microbatches, split.finding.weightings):  # as samples and tokens do while lengths are equal
        return True
    return request.trims and split.finding.untrimmed == NO_PADDING_SEEN and context.has_padding
