"""The baseline of an audit: the plain loop's results for one batch, and the tolerance for an optimized run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch.padding import FindSides
from wavelet.batch.rows import fields_of
from wavelet.decisions.faults import is_own_fault, who_raised
from wavelet.decisions.refusal import Code, Feature, Refusal, Refused, Scope
from wavelet.devices.available_memory import is_allocation_failure
from wavelet.engine.runner.attempts.attempt import Attempt, Workspace
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.audit.outcome import GRADIENT, LOSS, STATE, BatchOutcome, differences
from wavelet.engine.runner.audit.runs import run_plainly
from wavelet.safety.checks.probe import tolerance_on
from wavelet.safety.checks.rounding import (
    MeasuredRounding,
    Measurements,
    NotRepeatable,
    OtherRounding,
    TooMuchRounding,
    within,
)
from wavelet.waves.schedules import Audit


class Inconclusive(Exception):
    """The batch can neither pass nor fail. The message is a clause that can follow "because"."""


class NoRoom(Inconclusive):
    """The budget is too small for the audit, so waiting for another batch does not help."""


class Unrepeatable(Inconclusive):
    """Two plain runs differ, since the loss has state that is not restored, or another thread or process interferes."""


class Difference(NamedTuple):
    """The largest relative error among the results, the name of that result, and whether it is only rounding.

    ``where`` is a phrase for messages that names the compared samples; it is empty for the batch's own samples.
    """

    error: float
    name: str
    is_rounding: bool
    where: str = ""

    def refusal_of(self, suspect: Feature, *, skips: bool) -> Refusal:
        """Return a refusal that blames ``suspect``. ``skips`` says whether that feature skips tokens."""
        text = f"an audit has found the {self.name} to differ from the plain loop's by {self.error:.2g} of its size"
        if skips:
            text = f"the {LOSS if self.name == GRADIENT else self.name} depends on the padding: {text}"
        return Refusal(Code.DIFFERENT_RESULT, text + self.where, suspect, Scope.FOREVER)


def warn_of_failure(refusal: Refusal, batch_number: int, passed: Audit, remedy: str) -> None:
    """Warn that a feature which earlier batches have used has failed an audit. ``passed`` is the last good audit."""
    message = (
        f"at batch {batch_number}, counting from 0, {refusal.text}. That batch and later ones do without the feature "
        f"{refusal.feature.value!r}."
    )
    if batch_number > passed.batch + 1:
        message += f" Results since the audit of batch {passed.batch} may differ from the plain loop's."
    warn(f"{message} {remedy}".strip(), ScheduleWarning)


class Baseline:
    """Runs the plain loop once, and again where it must measure rounding.

    Args:
        request: The factor by which the loss is multiplied before the backward.
        batch: The audited samples.
        sides_of: A function that finds the padded fields of a batch.
        reads_terms: Whether the terms of the loss are compared too.

    Attributes:
        reference: The plain loop's results for the audited samples.
    """

    def __init__(
        self,
        workspace: Workspace,
        request: GradientRequest,
        batch: Any,
        sides_of: FindSides,
        *,
        traces: bool = False,
        reads_terms: bool = False,
    ) -> None:
        self._workspace = workspace
        self.batch = batch
        self._sides_of = sides_of
        self._run = partial(run_plainly, workspace, batch, request)
        self._measured: Measurements = {}
        self.reference = self._run(traces=traces, reads_terms=reads_terms)

    def difference(self, candidate: Attempt, found: BatchOutcome) -> Difference:
        """Return how the outcome of an attempt differs from the plain loop's. Raises `Inconclusive`."""
        errors = self._errors_of(found)
        features = candidate.choice.features
        faults = {name: error for feature in features for name, error in feature.wrong_results().items()}
        if not faults:
            faults = self._beyond_rounding(
                {name: error for name, error in errors.items() if error > self._tolerance(name)}
            )
        worst = faults or {name: error for name, error in errors.items() if not name.startswith(STATE)}
        name = max(worst, key=worst.__getitem__)
        return Difference(worst[name], name, is_rounding=not faults)

    def is_within_tolerance(self, found: BatchOutcome) -> bool:
        """Whether `difference` would need no further run to measure rounding."""
        return all(error <= self._tolerance(name) for name, error in self._errors_of(found).items())

    def can_complete_checks(self) -> bool:
        """Whether the plain run can replace a check's run on the whole batch: it has no side effect or autocast."""
        reference = self.reference
        return reference.terms is not None and reference.conduct.leaves_no_trace and not reference.has_rounded

    def completes_checks(self, attempt: Attempt) -> bool:
        """Let the features of an attempt with the right results finish their checks, and return whether all pass."""
        results = attempt.gradient.shares.results
        waiting = [feature for feature in attempt.choice.features if feature.awaits_whole_batch()]
        terms = self.reference.terms
        return all(terms is not None and feature.complete_check(terms, results) for feature in waiting)

    def paddings(self) -> list[Tensor]:
        """Return a padding mask for each group of fields that are padded together."""
        fields = fields_of(self.batch)
        return [side.padding(fields) for side in self._sides_of(self.batch)]

    def _errors_of(self, found: BatchOutcome) -> dict[str, float]:
        return differences(self._workspace.model.module, found, self.reference.outcome, self.paddings())

    def _tolerance(self, result: str) -> float:
        """Return the tolerance of a named result. A metric in 16 bits must not excuse a wrong gradient."""
        reference = self.reference
        has_16_bits = reference.is_loss_rounded or (reference.has_rounded and result not in (GRADIENT, LOSS))
        return tolerance_on(self._workspace.model.device, has_16_bits=has_16_bits)

    def _beyond_rounding(self, errors: dict[str, float]) -> dict[str, float]:
        """Return the errors that are larger than running the plain loop with different rounding can explain."""
        rounding = MeasuredRounding(self._repeat, self._measured)
        faults = {}
        doubt: Inconclusive | None = None
        for name, error in errors.items():
            tolerance = self._tolerance(name)
            # A variable that differs between plain runs, such as a duration, says nothing about the features.
            if name.startswith(STATE) and rounding.difference(name, sign=1) > tolerance:
                continue
            try:
                if error > rounding.tolerance_for(name, tolerance, within(error)):
                    faults[name] = error
            except NotRepeatable:
                doubt = Unrepeatable("the plain loop's own result changes from one run to the next")
            except TooMuchRounding:
                doubt = doubt or Inconclusive(f"the plain loop's own {name} changes too much with rounding")
        if doubt is not None and not faults:
            raise doubt
        return faults

    def _repeat(self, rounding: OtherRounding | None) -> dict[str, float]:
        with inconclusive_if_it_raises():
            outcome = self._run(rounding=rounding).outcome
        if rounding is None:  # the loss is repeatable even if it keeps a duration
            outcome = outcome._replace(state={}, attributes=None)
        return self._errors_of(outcome)


@contextmanager
def inconclusive_if_it_raises() -> Iterator[None]:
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
