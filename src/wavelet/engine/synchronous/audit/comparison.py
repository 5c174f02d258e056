"""Comparing one way through a batch with the plain loop, on as much of the batch as time, memory and disk allow.

1. Under a budget, the plain loop is measured on a few samples, and then gets as many as fit.
2. If it runs out of memory or of disk all the same, it gets half as many.
3. Skipped tokens hold outliers, so that even a maximum over the padding shows. If the loss cannot take those, as a
   logarithm of probabilities cannot, they hold the extremes of the real tokens instead.
4. A difference above the tolerance still passes if other rounding moves the plain loop's own result about as far.
5. A moving average or a running sum changes so little in one step that the tolerance would hide a fault. So a kept
   value must also stay exactly the same when the skipped tokens hold other values.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from torch import Tensor

from wavelet.devices import Device
from wavelet.engine.synchronous.attempts.attempt import Attempt, Workspace
from wavelet.engine.synchronous.audit import parts
from wavelet.engine.synchronous.audit.outcome import (
    GRADIENT,
    LOSS,
    STATE,
    BatchOutcome,
    differences,
    keeps_numbers,
    unequal_kept_values,
)
from wavelet.engine.synchronous.audit.records import AuditRecord
from wavelet.engine.synchronous.audit.runs import NotFinite, Reference, candidate_for, run_candidate, run_plainly
from wavelet.engine.synchronous.choosing.choice import BatchChoice
from wavelet.engine.synchronous.context import BatchContext
from wavelet.engine.synchronous.request import GradientRequest
from wavelet.waves.batch.padding import find_sides
from wavelet.waves.batch.rows import Rows, fields_of
from wavelet.waves.checks.probe import TOLERANCE, TOLERANCE_IN_16_BITS, TOLERANCE_ON_GPU
from wavelet.waves.checks.projection import norm_of
from wavelet.waves.checks.rounding import MAX_ROUNDING, ROUNDING_MARGIN, OtherRounding
from wavelet.waves.checks.stand_ins import StandIns
from wavelet.waves.faults import is_due_to_the_loss, is_own_fault, who_raised
from wavelet.waves.memory.available import is_allocation_failure
from wavelet.waves.memory.heap import record_heap
from wavelet.waves.memory.sizing import most_samples
from wavelet.waves.refusal import Code, Feature, Refused, Scope

_MAX_ROUNDING_IN_16_BITS = 0.2
"""Takes the place of `MAX_ROUNDING` there, which is below the ordinary tolerance of 16 bits."""
_CHANNELS_LAST_ROUNDING = 0.1
"""What ``channels_last=True`` accepts. BatchNorm's coarser sums switch ReLUs, which moves gradients by up to 5%."""


class Inconclusive(Exception):
    """The batch can neither pass nor fail. The message is a clause that can follow "because"."""


class Unrepeatable(Inconclusive):
    """Two plain runs differ, so the loss has state that is not restored between them."""


class AuditAgain(Exception):
    """The batch must be chosen and audited again, and gives nothing up."""


class Difference(NamedTuple):
    """The largest relative error among the results, the name of that result, and whether it is only rounding."""

    error: float
    name: str
    is_rounding: bool


class BatchComparison:
    """Compares the ways that are tried for one batch. The plain loop runs once for all, if it can take the whole batch.

    Args:
        workspace, device, context: the engine's, and the batch.
        record: of its kind, in which it leaves what the next audit need not find out again.
        request: of the real attempt. Both sides get its loss scale, without which 16-bit gradients may vanish.
        max_samples: how many there is time for, if not for all.
        is_first: whether the modules outside the model may still be unknown, since there has been no audit.

    Attributes:
        share: of the samples that the last candidate has.
    """

    def __init__(
        self,
        workspace: Workspace,
        device: Device,
        context: BatchContext,
        record: AuditRecord,
        request: GradientRequest,
        max_samples: int | None,
        *,
        is_first: bool,
    ) -> None:
        self._workspace = workspace
        self._device = device
        self._context = context
        self._record = record
        self._request = GradientRequest.constant(request.estimate or 1.0, request.multiplier)
        self._max_samples = max_samples
        self._traces = is_first
        self._stand_ins = record.stand_ins
        self._batch: Any = None  # or the part of it that the reference is of
        self._reference: Reference | None = None
        self._rounding: list[dict[str, float]] = []  # the errors of each run with other rounding
        self.share = 0.0

    def candidate(self, choice: BatchChoice) -> Attempt:
        """Run the plain loop, and return the attempt to `compare` with it. Raises `Inconclusive`."""
        if self._reference is None or self.share < 1:
            with self._with_more_samples_if_inconclusive():
                choice = self._run_reference(choice)
        is_trial = self.share < 1 or self._context.tuning.audit is None
        return candidate_for(self._workspace, choice, self._request, is_trial=is_trial, stand_ins=self._stand_ins)

    def compare(self, candidate: Attempt) -> Difference:
        """Run the attempt, and return how it differs from the plain loop.

        Raises:
            Inconclusive: a fault could not be told from rounding, or only a part of the batch cannot be split.
            AuditAgain: the next candidate will be made in another way.
            Exception: whatever the attempt raises.
        """
        with self._with_more_samples_if_inconclusive():
            found = self._run_candidate(candidate)
            difference = self._difference(candidate, self._errors_of(found))
        if difference.is_rounding:
            self._require_independent_values(candidate, found)
            self._record.note_stand_ins(self._stand_ins)
        return difference

    @contextmanager
    def _with_more_samples_if_inconclusive(self) -> Iterator[None]:
        """A loss may refuse a part of its batch, so saving time is no reason to give up."""
        try:
            yield
        except Inconclusive as error:
            if self._max_samples is None or self._context.tuning.audit is None or isinstance(error, Unrepeatable):
                raise
            self._max_samples = None
            self._forget()
            raise AuditAgain from None

    def _forget(self) -> None:
        self._reference = None
        self._rounding = []

    def _run_reference(self, choice: BatchChoice) -> BatchChoice:
        """Run the plain loop, and return the chosen way for the samples that it has taken."""
        self._forget()
        with _inconclusive_if_it_raises():
            part = self._run_largest_part(choice)
        assert self._reference is not None
        outcome = self._reference.outcome
        if not outcome.is_finite:
            raise Inconclusive("the plain loop's loss or gradient is not finite")
        if self._record.last is None and not norm_of(outcome.gradient):  # later, the samples may have been learned
            raise Inconclusive("the plain loop has no gradient to compare")
        if part is None:
            self.share = 1.0
            return choice

        assert isinstance(self._context.rows, Rows)
        self.share = part.rows.size / self._context.rows.size
        of_part = parts.choice_for(part, choice, self._context)
        if of_part is None:
            raise Inconclusive("it is not known how to weigh the microbatches of a part of it")
        return of_part

    def _run_candidate(self, candidate: Attempt) -> BatchOutcome:
        assert self._reference is not None
        try:
            return run_candidate(candidate, self._device, self._reference)
        except Exception as error:
            fast = candidate.choice.fast
            may_try_in_range = fast is not None and fast.ledger.has_padding and fast.stand_ins is StandIns.OUTLIERS
            # A NaN at one microbatch's padding passes for a gradient there, and ends the attempt before the next.
            is_read = isinstance(error, Refused) and error.refusal.code is Code.READS_PADDING
            may_be_nan = isinstance(error, NotFinite) or (is_read and not candidate.choice.split.is_whole)
            if isinstance(error, Refused) and not may_be_nan:
                code, _, feature, scope = error.refusal
                if self.share < 1 and feature is Feature.SPLIT and (scope is Scope.THIS_BATCH or code is Code.OUTPUT):
                    raise Inconclusive(f"in a part of it {error}") from None
            elif may_try_in_range and (may_be_nan or is_due_to_the_loss(error)):
                self._stand_ins = StandIns.EXTREMES
                raise AuditAgain from None
            raise

    def _require_independent_values(self, candidate: Attempt, found: BatchOutcome) -> None:
        """Raise `Refused` if rule 5 is broken."""
        if not found.has_stand_ins or not keeps_numbers(found):
            return

        def unequal_in_another_run(stand_ins: StandIns) -> set[str]:
            assert self._reference is not None
            assert candidate.choice.fast is not None
            is_trial = candidate.choice.fast.is_trial
            attempt = candidate_for(
                self._workspace, candidate.choice, self._request, is_trial=is_trial, stand_ins=stand_ins
            )
            return unequal_kept_values(found, run_candidate(attempt, self._device, self._reference), self._paddings())

        milder = StandIns.EXTREMES if self._stand_ins is StandIns.OUTLIERS else StandIns.USUAL
        names = unequal_in_another_run(milder)
        if names:  # a duration differs in any case
            names -= unequal_in_another_run(self._stand_ins)
        if names:
            raise Refused(Code.DIFFERENT_RESULT, f"the {min(names)} depends on the padding", Feature.TOKENS)

    def _difference(self, candidate: Attempt, errors: dict[str, float]) -> Difference:
        fast = candidate.choice.fast
        has_channels_last = fast is not None and Feature.CHANNELS_LAST in fast.ledger.used
        asks_for_it = self._workspace.options.tuning.asks_for_channels_last
        accepted = _CHANNELS_LAST_ROUNDING if has_channels_last and asks_for_it else 0.0
        faults = {name: error for name, error in errors.items() if error > max(accepted, self._tolerance(name))}
        if faults and not has_channels_last:  # whose rounding is coarser than the plain loop's
            faults = self._beyond_rounding(faults)
        worst = faults or {name: error for name, error in errors.items() if not name.startswith(STATE)}
        name = max(worst, key=worst.__getitem__)
        return Difference(worst[name], name, is_rounding=not faults)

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
        if choice.room is not None and fewest < rows.size:
            try:
                size = self._num_fitting(rows, choice, fewest, size)
            except Exception as error:  # the loss may need more samples
                if isinstance(error, (Refused, OSError)) or not is_due_to_the_loss(error) or 2 * fewest >= rows.size:
                    raise
                fewest *= 2
                size = self._num_fitting(rows, choice, fewest, max(fewest, size))
        if size < fewest:
            raise Inconclusive("the budget has no room for the plain loop")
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
                    self._run_plainly(parts.part_of(self._context, choice, size).rows.batch)
            except OSError:  # the disk or the host has no room for that many
                if size == fewest:
                    raise
                return math.inf
            return max(mark.peak for mark in heap.marks)

        fitting = most_samples(max(wanted, fewest + 1), fewest, choice.room, peak_of)
        self._record.note_size(parts.MeasuredSize(fitting, fewest, fitting >= wanted, width, choice.room))
        return min(wanted, fitting)

    def _run(self, batch: Any) -> None:
        self._batch = batch
        self._reference = self._run_plainly(batch)
        self._device.give_back()

    def _run_plainly(self, batch: Any, rounding: OtherRounding | None = None) -> Reference:
        traces, self._traces = self._traces, False
        return run_plainly(self._workspace, self._device, batch, self._request, traces=traces, rounding=rounding)

    def _errors_of(self, found: BatchOutcome) -> dict[str, float]:
        assert self._reference is not None
        return differences(self._workspace.model.module, found, self._reference.outcome, self._paddings())

    def _paddings(self) -> list[Tensor]:
        fields = fields_of(self._batch)
        return [side.padding(fields) for side in find_sides(self._batch, self._context.padding_ids)]

    def _is_rounded(self, result: str) -> bool:
        """Whether a result may have passed through 16 bits. A metric in 16 bits must not excuse a wrong gradient."""
        assert self._reference is not None
        return self._reference.is_loss_rounded or (self._reference.has_rounded and result not in (GRADIENT, LOSS))

    def _tolerance(self, result: str) -> float:
        if self._is_rounded(result):
            return TOLERANCE_IN_16_BITS
        return TOLERANCE if self._workspace.model.device.type == "cpu" else TOLERANCE_ON_GPU

    def _beyond_rounding(self, errors: dict[str, float]) -> dict[str, float]:
        """Return the errors that other rounding does not explain."""
        left = errors
        for index, sign in enumerate((1, -1)):
            if index == len(self._rounding):
                with _inconclusive_if_it_raises():
                    disturbed = self._run_plainly(self._batch, OtherRounding(sign))
                self._rounding.append(self._errors_of(disturbed.outcome))
            rounding = self._rounding[index]
            # A variable that differs between plain runs, such as a duration, says nothing about this way.
            noisy = {name for name in rounding if name.startswith(STATE) and rounding[name] > self._tolerance(name)}
            errors = {name: error for name, error in errors.items() if name not in noisy}
            left = {
                name: left[name]
                for name in errors.keys() & left
                if left[name] > ROUNDING_MARGIN * rounding.get(name, 0)
            }
            if not left:
                break
        if errors and not left:
            self._require_repeatable()
            name = max(errors, key=errors.__getitem__)
            limit = _MAX_ROUNDING_IN_16_BITS if self._is_rounded(name) else MAX_ROUNDING
            if errors[name] > limit:
                raise Inconclusive(f"the plain loop's own {name} changes too much with rounding")
        return left

    def _require_repeatable(self) -> None:
        """Raise `Inconclusive` if the plain loop's results differ even without other rounding."""
        with _inconclusive_if_it_raises():
            again = self._run_plainly(self._batch)
        errors = self._errors_of(again.outcome._replace(state={}, attributes=None))
        if any(error > self._tolerance(name) for name, error in errors.items()):
            raise Unrepeatable("the plain loop's own result changes from one run to the next")


@contextmanager
def _inconclusive_if_it_raises() -> Iterator[None]:
    """Surround the plain loop. If an error is the user's, the real attempt will raise it again."""
    try:
        yield
    except Inconclusive:
        raise
    except (Refused, OSError) as error:
        raise Inconclusive(str(error)) from None
    except Exception as error:
        if is_own_fault(error) and not is_allocation_failure(error):
            raise
        raise Inconclusive(who_raised(error, "the loss", " in the audit")) from None
