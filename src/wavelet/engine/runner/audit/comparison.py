"""Compares a batch's optimized run with the plain loop, on as much of the batch as time, memory and disk allow.

1. Under a budget, the plain loop is measured on a few samples, and then gets as many as fit.
2. If the plain loop runs out of memory or of disk all the same, it gets half as many samples.
3. Skipped tokens hold outliers, so that even a maximum over the padding shows. If the loss cannot take those, as a
   logarithm of probabilities cannot, they hold the extremes of the real tokens instead.
4. A difference above the tolerance still passes if other rounding moves the plain loop's own result about as far.
5. A moving average or a running sum changes so little in one step that the tolerance would hide a fault. So a kept
   value must also stay exactly the same when the skipped tokens hold other values.
6. The tolerance would also hide a fault that grows with the padding, if the batch has little. So a run that has passed
   is compared again on a few samples with far more padding.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

from wavelet.batch.rows import Rows
from wavelet.decisions.faults import is_due_to_the_loss
from wavelet.decisions.refusal import Code, Refused
from wavelet.devices.available_memory import is_allocation_failure
from wavelet.engine.runner.attempts.attempt import Attempt, Workspace
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.audit import parts, real_run
from wavelet.engine.runner.audit.baseline import (
    Baseline,
    Difference,
    Inconclusive,
    NoRoom,
    Unrepeatable,
    inconclusive_if_it_raises,
)
from wavelet.engine.runner.audit.more_padding import fault_with_more_padding
from wavelet.engine.runner.audit.outcome import BatchOutcome, keeps_numbers, unequal_kept_values
from wavelet.engine.runner.audit.records import AuditRecord
from wavelet.engine.runner.audit.runs import NotFinite, candidate_for, run_candidate
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.features.interface import Rerun
from wavelet.engine.runner.model import Model
from wavelet.safety.checks.projection import norm_of
from wavelet.safety.checks.stand_ins import StandIns
from wavelet.waves.memory.heap import record_heap
from wavelet.waves.memory.sizing import most_samples

_COPIES_FOR_KERNEL = 16
"""The most copies of an activation that comparing a kernel holds: in both layouts, from torch, and in float64."""
_COPIES_OF_FILTERS = 9
"""The memory that comparing a kernel takes for a convolution's weight, as a multiple of the weight's bytes.

Torch's gradient counts once. The weight and three forms of its gradient are in float64, and count twice each.
"""
_SHARE_FOR_KERNEL = 0.5
"""The share of the activations' room that comparing a kernel may take. The rest is for the samples' activations."""
_NO_ROOM_FOR_KERNELS = "the budget has no room to compare the image kernels with torch's"


class AuditAgain(Exception):
    """The batch must be chosen and audited again, and gives nothing up."""


class BatchComparison:
    """Compares each choice for one batch with the plain loop, which runs only once if it can take the whole batch.

    Args:
        record: The audit record of this kind of batch, which keeps what the next audit need not find out again.
        request: The real attempt's request. Both runs get its loss scale, without which 16-bit gradients may vanish.
        max_samples: The number of samples that the audit has time for, or None for all.
        is_first: Whether this is the first audit, so that the modules outside the model may still be unknown.

    Attributes:
        share: The fraction of the batch's samples that the last candidate has.
    """

    def __init__(
        self,
        workspace: Workspace,
        context: BatchContext,
        record: AuditRecord,
        request: GradientRequest,
        max_samples: int | None,
        *,
        is_first: bool,
    ) -> None:
        self._workspace = workspace
        self._context = context
        self._record = record
        self._request = GradientRequest.constant(request.estimate or 1.0, request.multiplier)
        self._max_samples = max_samples
        self._traces = is_first
        self._reads_terms = False
        self._stand_ins = record.stand_ins
        self._baseline: Baseline | None = None
        self.share = 0.0

    @property
    def baseline(self) -> Baseline:
        """The plain loop's results for the batch, or for the part that the last candidate has."""
        assert self._baseline is not None
        return self._baseline

    def candidate(self, choice: BatchChoice) -> Attempt:
        """Run the plain loop, and return the attempt to `compare` with it. Raises `Inconclusive`."""
        awaits_whole_batch = choice.awaits_whole_batch
        if self._baseline is None or self.share < 1:
            self._baseline = None  # which frees its results
            self._reads_terms = awaits_whole_batch
            with self._with_more_samples_if_inconclusive():
                choice = self._run_reference(choice)
        if awaits_whole_batch and not (self.share == 1 and self.baseline.can_complete_checks()):
            raise AuditAgain
        is_trial = self.share < 1 or self._context.tuning.audit is None
        return candidate_for(self._workspace, choice, self._request, is_trial=is_trial, stand_ins=self._stand_ins)

    def compare(self, candidate: Attempt) -> Difference:
        """Run the attempt, and return how it differs from the plain loop.

        Raises:
            Inconclusive: A fault could not be told from rounding, or only a part of the batch cannot be split.
            AuditAgain: The next candidate will be made in another way.
            Exception: Any error that the attempt raises.
        """
        awaits_whole_batch = candidate.choice.awaits_whole_batch
        try:
            with self._with_more_samples_if_inconclusive():
                found = self._run_candidate(candidate)
                difference = self.baseline.difference(candidate, found)
        except Exception:
            if awaits_whole_batch:  # the check may know the cause, and a way that passes
                raise AuditAgain from None
            raise
        if awaits_whole_batch and not (difference.is_rounding and self._completes_checks(candidate)):
            raise AuditAgain
        if difference.is_rounding:
            self._require_independent_values(candidate, found)
            self._record.note_stand_ins(self._stand_ins)
        return difference

    def for_real_run(self, choice: BatchChoice) -> BatchChoice | None:
        """Return the choice with the audit's stand-ins, if its real attempt can take the place of the candidate."""
        if self.share < 1 or not real_run.can_be_compared(choice, self._context, self.baseline.reference):
            return None
        return choice.for_rerun(Rerun(has_dropout=True, stand_ins=self._stand_ins))

    def fault_with_more_padding(self, candidate: Attempt) -> Difference | None:
        """Compare a candidate's features on samples with more padding (rule 6). Return the fault, or None."""
        context = replace(self._context, batch=self.baseline.batch)
        norm = norm_of(self.baseline.reference.outcome.gradient)
        return fault_with_more_padding(candidate, context, norm)

    def passes_with_more_padding(self, candidate: Attempt) -> bool:
        """Whether `fault_with_more_padding` neither finds a fault nor raises. A later comparison explains either."""
        try:
            return self.fault_with_more_padding(candidate) is None
        except Exception:
            return False

    def _completes_checks(self, candidate: Attempt) -> bool:
        """Make the comparisons that a check has left to the audit, and return whether they pass."""
        return self.passes_with_more_padding(candidate) and self.baseline.completes_checks(candidate)

    @contextmanager
    def _with_more_samples_if_inconclusive(self) -> Iterator[None]:
        """Audit again without ``max_samples`` if that was inconclusive: a loss may reject a part of its batch."""
        try:
            yield
        except Inconclusive as error:
            if self._max_samples is None or self._context.tuning.audit is None or isinstance(error, Unrepeatable):
                raise
            self._max_samples = None
            self._baseline = None
            raise AuditAgain from None

    def _run_reference(self, choice: BatchChoice) -> BatchChoice:
        """Run the plain loop, and return ``choice`` adapted to the samples that the plain loop has taken."""
        with inconclusive_if_it_raises():
            part = self._run_largest_part(choice)
        outcome = self.baseline.reference.outcome
        if not outcome.is_finite:
            raise Inconclusive("the plain loop's loss or gradient is not finite")
        # After the first audit, the samples may have been learned.
        if self._record.last is None and not norm_of(outcome.gradient):
            raise Inconclusive("the plain loop has no gradient to compare")
        if part is None:
            self.share = 1.0
            return choice

        assert isinstance(self._context.rows, Rows)
        self.share = part.rows.size / self._context.rows.size
        part_choice = parts.choice_for(part, choice, self._context)
        if part_choice is None:
            raise Inconclusive("it is not known how to weigh the microbatches of a part of it")
        return part_choice

    def _run_candidate(self, candidate: Attempt) -> BatchOutcome:
        try:
            return run_candidate(candidate, self.baseline.reference)
        except Exception as error:
            ledger = candidate.choice.ledger
            may_try_in_range = ledger is not None and ledger.has_padding and ledger.stand_ins is StandIns.OUTLIERS
            # A NaN at one microbatch's padding passes for a gradient there, and ends the attempt before the next.
            is_read = isinstance(error, Refused) and error.refusal.code is Code.READS_PADDING
            may_be_nan = isinstance(error, NotFinite) or (is_read and not candidate.choice.split.is_whole)
            if isinstance(error, Refused) and not may_be_nan:
                if self.share < 1 and error.refusal.may_be_due_to_samples:
                    raise Inconclusive(f"in a part of it {error}") from None
            elif may_try_in_range and (may_be_nan or is_due_to_the_loss(error)):
                self._stand_ins = StandIns.EXTREMES
                raise AuditAgain from None
            raise

    def _require_independent_values(self, candidate: Attempt, found: BatchOutcome) -> None:
        """Raise `Refused` if a kept value changes with the stand-ins of the skipped tokens (rule 5)."""
        if not found.has_stand_ins or not keeps_numbers(found):
            return

        def unequal_in_another_run(stand_ins: StandIns) -> set[str]:
            assert candidate.choice.ledger is not None
            is_trial = candidate.choice.ledger.is_trial
            attempt = candidate_for(
                self._workspace, candidate.choice, self._request, is_trial=is_trial, stand_ins=stand_ins
            )
            other = run_candidate(attempt, self.baseline.reference)
            return unequal_kept_values(found, other, self.baseline.paddings())

        milder = StandIns.EXTREMES if self._stand_ins is StandIns.OUTLIERS else StandIns.USUAL
        names = unequal_in_another_run(milder)
        if names:  # a duration differs in any case
            names -= unequal_in_another_run(self._stand_ins)
        if names:
            assert candidate.choice.skipper is not None
            raise Refused(Code.DIFFERENT_RESULT, f"the {min(names)} depends on the padding", candidate.choice.skipper)

    def _run_largest_part(self, choice: BatchChoice) -> parts.AuditedPart | None:
        """Run the plain loop on as many samples as it can take, and return them; None if those are all."""
        rows = self._context.rows
        if not isinstance(rows, Rows):
            if choice.room is not None:
                raise Inconclusive("its samples cannot be told apart, so the plain loop might exceed the budget")
            self._run(self._context.batch)
            return None

        fewest = min(rows.size, parts.fewest_samples(choice))
        size = min(rows.size, max(fewest, self._max_samples or rows.size))
        if choice.room is not None and fewest == rows.size:  # nothing smaller could be measured
            self._run(self._context.batch)
            _require_room_for_kernels(self._workspace.model, self.baseline, choice)
            return None
        if choice.room is not None:
            try:
                size = self._num_fitting(rows, choice, fewest, size)
            except Exception as error:  # the loss may need more samples
                is_loss_error = not isinstance(error, (Refused, OSError, Inconclusive)) and is_due_to_the_loss(error)
                if not is_loss_error or 2 * fewest >= rows.size:
                    raise
                fewest *= 2
                size = self._num_fitting(rows, choice, fewest, max(fewest, size))
        if size < fewest:
            raise NoRoom(
                _NO_ROOM_FOR_KERNELS if _compares_kernels(choice) else "the budget has no room for the plain loop"
            )
        while True:
            part = parts.part_of(self._context, choice, size) if size < rows.size else None
            try:
                self._run(self._context.batch if part is None else part.rows.batch)
                return part
            except Exception as error:
                if size == fewest or not (isinstance(error, OSError) or is_allocation_failure(error)):
                    raise
            size = max(fewest, size // 2)
            gc.collect()

    def _num_fitting(self, rows: Rows, choice: BatchChoice, fewest: int, wanted: int) -> int:
        """Return how many of the ``wanted`` samples the budget has room for."""
        assert choice.room is not None
        width = self._context.elements / rows.size
        if known := self._record.size.num_fitting(wanted, width, choice.room):
            return known

        def peak_of(size: int) -> float:
            try:
                with record_heap(self._workspace.model.device) as heap:
                    self._rehearse(parts.part_of(self._context, choice, size), choice, is_first=size == fewest)
            except OSError:  # the disk or the host has no room for that many
                if size == fewest:
                    raise
                return math.inf
            return max(mark.peak for mark in heap.marks)

        fitting = most_samples(max(wanted, fewest + 1), fewest, choice.room, peak_of)
        self._record.note_size(parts.MeasuredSize(fitting, fewest, fitting >= wanted, width, choice.room))
        return min(wanted, fitting)

    def _rehearse(self, part: parts.AuditedPart, choice: BatchChoice, *, is_first: bool) -> None:
        """Run what the budget's plan does not bound: the plain loop, and kernels that keep torch's results too."""
        baseline = self._baseline_of(part.rows.batch)
        if not _compares_kernels(choice):
            return
        if is_first:  # the larger sizes are extrapolated from this first measurement
            _require_room_for_kernels(self._workspace.model, baseline, choice)
        if (part_choice := parts.choice_for(part, choice, self._context)) is not None:
            attempt = candidate_for(
                self._workspace, part_choice, self._request, is_trial=True, stand_ins=self._stand_ins
            )
            assert attempt.choice.ledger is not None
            attempt.choice.ledger.note_measured()
            with suppress(Exception):  # the comparison will meet the same error, and explain it
                run_candidate(attempt, baseline.reference)

    def _run(self, batch: Any) -> None:
        self._baseline = self._baseline_of(batch)
        self._workspace.device.give_back()

    def _baseline_of(self, batch: Any) -> Baseline:
        traces, self._traces = self._traces, False
        return Baseline(
            self._workspace, self._request, batch, self._context.sides_of, traces=traces, reads_terms=self._reads_terms
        )


def _compares_kernels(choice: BatchChoice) -> bool:
    return any(feature.rounds_otherwise_in_audit for feature in choice.features)


def _require_room_for_kernels(model: Model, baseline: Baseline, choice: BatchChoice) -> None:
    """Raise `NoRoom` if even a measurement of the kernels' comparison on these samples could break the budget."""
    assert choice.room is not None
    if not _compares_kernels(choice):
        return
    gradients = sum(weight.nbytes for weight in model.parameters if weight.requires_grad)
    room_for_activations = choice.room - gradients - _COPIES_OF_FILTERS * model.largest_filter_bytes()
    if _COPIES_FOR_KERNEL * baseline.reference.largest_activation > _SHARE_FOR_KERNEL * room_for_activations:
        raise NoRoom(_NO_ROOM_FOR_KERNELS)
