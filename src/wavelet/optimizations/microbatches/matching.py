"""Finds the weightings under which the results of microbatches add up to those of their whole batch."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple, NoReturn

from wavelet.decisions.refusal import Code, Mismatch, Refused, Scope
from wavelet.optimizations.microbatches.check_runs import ZERO, CheckedRun, CheckRuns
from wavelet.optimizations.microbatches.coefficients import (
    DIFFERENT_DIVISORS,
    matching_forms,
    require_same_terms,
    updated_form,
)
from wavelet.optimizations.microbatches.merging import MergeRules, learn_merge_rules
from wavelet.optimizations.microbatches.microbatch import Result
from wavelet.optimizations.microbatches.terms import Terms
from wavelet.optimizations.microbatches.verdict import Evidence
from wavelet.optimizations.microbatches.weighting import all_shares
from wavelet.safety.checks.probe import LOSS, OUTPUTS, RANDOM_DATA
from wavelet.safety.checks.projection import norm_of
from wavelet.safety.checks.rounding import MeasuredRounding, within

_COUPLED = 100
"""The multiple of the tolerance above which an error is final, since a later check could match only by luck."""


class SplitError(NamedTuple):
    """How far the weighted microbatches are from the whole batch.

    Args:
        overall, worst: The overall relative error, and the maximum of that and each single parameter's error.
        parameter: The name of a parameter whose gradient differs although the overall gradient matches, or empty.
    """

    overall: float
    worst: float
    parameter: str = ""


class Matcher:
    """Compares the split and unsplit runs of one gradient check.

    Args:
        runs: Calls the loss function. It repeats a run to measure how much of a difference is rounding.
        needs_outputs: Whether an output that cannot be merged from microbatches fails the check.
    """

    def __init__(self, runs: CheckRuns, *, needs_outputs: bool) -> None:
        self._runs = runs
        self._needs_outputs = needs_outputs

    def keep_matching(
        self,
        evidence: Evidence,
        quantity: str,
        error_of: Callable[[Sequence[float]], SplitError],
        whole_run: CheckedRun,
        part_runs: list[CheckedRun],
    ) -> Evidence:
        """Keep the weightings under which the terms, the ``quantity`` and the outputs of the parts add up.

        Args:
            evidence: What the earlier comparisons have shown. An updated copy is returned.
            quantity: `GRADIENT` or `LOSS`, whichever ``error_of`` compares.
            error_of: Returns the error of the weighted microbatches, given the share of each microbatch.
            whole_run: The run of some samples together.
            part_runs: The runs of the microbatches of the same samples.
        """
        was_per_sample = bool(evidence.weightings and evidence.form and evidence.form.per_sample)
        per_sample = _loops_over_samples(whole_run, part_runs) or was_per_sample
        whole, *parts = (
            run.result._replace(terms=run.per_sample) if per_sample else run.result for run in (whole_run, *part_runs)
        )
        assert whole.terms is not None
        if not all(math.isfinite(term.coefficient) for term in whole.terms.terms):
            text = "the checked samples have no targets for a term of the loss"
            raise Refused(Code.NO_TARGETS, text, scope=Scope.UNTIL_RETRY)
        require_same_terms(whole.terms, [part.terms for part in parts if part.terms], is_trimmed=bool(evidence.sides))

        shares = all_shares(parts)
        forms = matching_forms(whole.terms, parts)
        candidates = [name for name in evidence.weightings or shares if name in forms]
        if not candidates:
            raise Mismatch(Code.TERMS, DIFFERENT_DIVISORS)
        errors = {name: error_of(shares[name]) for name in candidates}
        errors = {name: error for name, error in errors.items() if math.isfinite(error.worst)}
        largest_loss = max(abs(float(result.loss)) for result in (whole, *parts))
        size = min(largest_loss, norm_of(whole_run.gradient) or largest_loss)
        best = min(errors.values(), key=lambda error: error.worst, default=SplitError(0.0, math.inf))
        rounding = self._runs.rounding_of(whole_run, evidence)
        tolerance = self._runs.probe.tolerance
        if size >= ZERO:
            tolerance = rounding.tolerance_in_check(quantity, tolerance, within(best.worst))
        if best.worst > tolerance:
            if whole_run.has_drawn and not rounding.is_repeatable(quantity, tolerance):
                raise Refused(*RANDOM_DATA)
            self._refuse(best, quantity if errors else LOSS, size, is_trimmed=bool(evidence.sides))

        weightings = _best_weightings(errors, tolerance)
        outputs = self._merge_rules(evidence, whole, parts, rounding)
        form = updated_form(evidence.form, forms[weightings[0]]._replace(per_sample=per_sample))
        return replace(evidence, weightings=weightings, form=form, outputs=outputs, freezes=self._runs.freezes)

    def _refuse(self, best: SplitError, quantity: str, size: float, *, is_trimmed: bool) -> NoReturn:
        """Raise the reason why even the ``best`` weighting fails. ``size`` is the compared values' magnitude."""
        if size < ZERO:  # both sides are rounding errors
            text = "the gradient or loss of the checked samples is zero"
            raise Refused(Code.ZERO_GRADIENT, text, scope=Scope.UNTIL_RETRY)
        if best.parameter:
            text = f"the gradient of {best.parameter!r} in microbatches differs from the whole batch's"
        else:
            text = f"the {quantity} of microbatches differs from the whole batch's by {best.worst:.2g} of its size"
        if _COUPLED * self._runs.probe.tolerance < best.worst < math.inf and not is_trimmed:
            text += " (the loss may couple samples, as a contrastive one does)"
            raise Mismatch(Code.COUPLES_SAMPLES, text, scope=Scope.FOREVER)
        raise Mismatch(Code.DIFFERENT_RESULT, text)

    def _merge_rules(
        self, evidence: Evidence, whole: Result, parts: Sequence[Result], rounding: MeasuredRounding
    ) -> MergeRules | None:
        """Return the rules that merge the outputs. Untrimmed microbatches that the user asked for may get None."""

        def can_merge(tolerance: float) -> bool:
            try:
                learn_merge_rules(whole.outputs, parts, evidence.outputs, tolerance)
            except Refused:
                return False
            return True

        tolerance = 2 * self._runs.probe.output_tolerance  # an output is not averaged as a loss is
        with suppress(Refused):
            return learn_merge_rules(whole.outputs, parts, evidence.outputs, tolerance)
        try:
            tolerance = rounding.tolerance_in_check(OUTPUTS, tolerance, can_merge)
            return learn_merge_rules(whole.outputs, parts, evidence.outputs, tolerance)
        except Refused as error:
            if self._needs_outputs or evidence.sides:
                raise Mismatch(*error.refusal) from None
            return None


def with_terms_of_whole_batch(evidence: Evidence, whole: Terms, parts: Sequence[Result]) -> Evidence | None:
    """Complete a check, once an audit has found the right values under the best weighting. Return None if it fails.

    Values can match by luck, as while a term that only large batches have is still zero.
    """
    try:
        require_same_terms(whole, [part.terms for part in parts if part.terms], is_trimmed=bool(evidence.sides))
    except Mismatch:
        return None
    forms = matching_forms(whole, parts)
    best = evidence.weightings[0]
    if whole.nonlinear or best not in forms:
        return None
    return replace(
        evidence,
        weightings=[name for name in evidence.weightings if name in forms],
        form=updated_form(evidence.form, forms[best]),
        sizes=sorted({*evidence.sizes, sum(len(part.microbatch.rows) for part in parts)}),
    )


def _best_weightings(errors: Mapping[str, SplitError], tolerance: float) -> list[str]:
    """Return all weightings that are about as good as the best, since rounding may favour one that is almost right."""
    matching = {name: error.overall for name, error in errors.items() if error.worst <= tolerance}
    about_as_good = max(2 * min(matching.values()), tolerance / 10)
    return [name for name, error in matching.items() if error <= about_as_good]


def _loops_over_samples(whole: CheckedRun, parts: Sequence[CheckedRun]) -> bool:
    """Whether the number of terms grows with the samples."""
    return len(parts) > 1 and sum(map(_num_terms, parts)) == _num_terms(whole)


def _num_terms(run: CheckedRun) -> int:
    return len(run.result.terms.terms) if run.result.terms else 0
