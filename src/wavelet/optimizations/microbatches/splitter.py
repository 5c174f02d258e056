"""Decides for each batch whether and how it is split, and when the gradient check must run.

A batch stays whole unless microbatches are asked for or pay. It is checked before it is split if any of these holds:

1. A regular check is due. None is while whole batches pass their audits.
2. It has padding that no checked batch had.
3. The weightings that have matched so far would give its microbatches different shares.

If only its number of samples or the loss's factor is new, comparing losses is enough. For example, after a check on
shape (32, 40), the shape (32, 50) needs none, and (17, 40) has its losses compared.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.batch.padding import Side
from wavelet.batch.rows import Rows, fields_of
from wavelet.decisions.faults import is_due_to_the_loss, is_own_fault
from wavelet.decisions.refusal import Code, Feature, Mismatch, Refusal, Refused, Scope, refusal_for
from wavelet.devices.available_memory import is_allocation_failure
from wavelet.exchange.counts import REPORTED
from wavelet.model.outputs import SHAPES
from wavelet.optimizations.microbatches.check import Check
from wavelet.optimizations.microbatches.check_runs import CheckRuns
from wavelet.optimizations.microbatches.leaks import READS_PADDING
from wavelet.optimizations.microbatches.split import NOT_FASTER, Split, SplitRequest, make_microbatch
from wavelet.optimizations.microbatches.terms import OPAQUE
from wavelet.optimizations.microbatches.verdict import Evidence, Verdict
from wavelet.optimizations.microbatches.weighting import DIVISOR, SUM, agreed_shares
from wavelet.safety.checks.probe import TOLERANCE_IN_16_BITS, Checker, Probe

_TOO_FEW = Refusal(Code.TOO_FEW_SAMPLES, "the batch has too few samples to split")
_UNDECIDED = Refusal(Code.TERMS, "the check could not tell what the loss is a mean over", scope=Scope.UNTIL_RETRY)
_TOLD_BY_FORWARDS = (REPORTED, DIVISOR)
_MISMATCHES = (Code.DIFFERENT_RESULT, Code.COUPLES_SAMPLES, Code.TERMS)
_MAX_MIN_ROWS = 2
"""The minimum microbatch size for a loss that raises on a single sample, as after ``squeeze()``."""


class Splitter(Checker):
    """Splits batches as far as the gradient check allows."""

    _has_warned_of_side_effect = False

    def split(self, rows: Rows, verdict: Verdict, request: SplitRequest) -> Split:
        """Split a batch, after a check if ``verdict`` does not cover it. The check updates ``verdict``.

        Args:
            rows: The batch, with the function that selects its samples.
            verdict: What earlier checks have found for this kind of batch, and when the next check is due.
            request: What the options and the budget ask for. Its cost model groups the samples, or returns an
                *objection*, which is the reason why microbatches would not pay.
        """
        if rows.size < 2 * verdict.evidence.min_rows:
            return Split.whole(rows.batch, _TOO_FEW)
        was_split = verdict.allows_splitting
        objection = request.objection(rows, verdict.evidence, was_split=was_split)
        if objection and not request.needs_check(objection):
            return Split.whole(rows.batch, objection)
        is_optional = not (request.count or request.needs_microbatches)
        if is_optional and (pause := verdict.pause()):
            return Split.whole(rows.batch, pause)

        verdict.reconsider()
        was_measured = verdict.evidence.cost is not None
        split = self._checked_split(rows, verdict, request)
        if not was_measured:
            objection = request.objection(rows, verdict.evidence, was_split=was_split)
        if objection is None or verdict.refusal:
            return split
        if verdict.evidence.weightings:
            verdict.keep_whole(objection)
        return Split.whole(rows.batch, objection)

    def _checked_split(self, rows: Rows, verdict: Verdict, request: SplitRequest) -> Split:
        if verdict.awaits_whole_batch:  # the audit could not complete the check
            verdict.forget()
            request = replace(request, is_audited=False)
        checks_gradients = verdict.checks.is_due or _is_new(rows, verdict, request)
        has_new_size = not verdict.refusal and rows.size not in verdict.evidence.sizes
        if checks_gradients or has_new_size or verdict.is_rescaled:
            self._check(rows, verdict, request, gradients=checks_gradients)
        split = _allowed_split(rows, verdict, request)
        if split is None and not checks_gradients:
            # The weightings disagree on this batch, so a check on it can tell them apart.
            self._check(rows, verdict, request, gradients=True, is_thorough=True)
            split = _allowed_split(rows, verdict, request)
        if split is None:
            verdict.refuse(_UNDECIDED)
            return Split.whole(rows.batch, _UNDECIDED)
        return split

    def _check(
        self, rows: Rows, verdict: Verdict, request: SplitRequest, *, gradients: bool, is_thorough: bool = False
    ) -> None:
        """Compare the losses and, if asked for, the ``gradients``, and write the outcome into ``verdict``."""
        before = verdict.evidence
        passed_at = verdict.checks.passed_at
        try:
            with self._probing() as probe:
                check = self._make_check(probe, rows, verdict, request, is_thorough=is_thorough)
                if gradients:
                    evidence = _first_match(check, rows, verdict, request)
                else:
                    evidence = check.compare_losses(rows, before, request.checked_groups)
        except Exception as error:
            if request.limit and is_allocation_failure(error):  # the budget's planner tries again with less
                raise
            refusal = _refusal_for(error)
            if self._side_effect and refusal.code in _MISMATCHES:  # each forward has started from another state
                refusal = refusal._replace(text=self._side_effect_refusal().text)
            verdict.refuse(refusal)
            if passed_at is not None and refusal.scope is not Scope.UNTIL_RETRY:
                _warn_of_withdrawal(passed_at, request.batch_number, "run whole", refusal)
            if is_own_fault(error):
                raise
            return
        self._note_pass(verdict, request, evidence, check, gradients=gradients)
        if passed_at is not None and evidence.untrimmed and len(evidence.sides) < len(before.sides):
            _warn_of_withdrawal(passed_at, request.batch_number, "keep padding", evidence.untrimmed)

    def _note_pass(
        self, verdict: Verdict, request: SplitRequest, evidence: Evidence, check: Check, *, gradients: bool
    ) -> None:
        if gradients:
            verdict.accept(evidence, check.runs.operators)
        else:
            verdict.confirm(evidence)
        if gradients and evidence.weightings:
            verdict.checks.note_pass(request.batch_number)
        if request.is_audited and evidence.weightings and not evidence.sizes:
            verdict.leave_whole_batch_to_audit()
        if evidence.weightings and self._side_effect:
            self._note_side_effect(verdict, request)

    def allow_side_effect(self, verdict: Verdict) -> None:
        """Split the batches that have stayed whole only for a side effect, since a budget has no room for them."""
        assert verdict.refusal is not None
        self._warn_of_side_effect(verdict.refusal, "the budget")
        verdict.allow_side_effect()

    def _note_side_effect(self, verdict: Verdict, request: SplitRequest) -> None:
        """Keep batches whole, since each microbatch would repeat the side effect, or warn if the user set a count."""
        if request.count:
            self._warn_of_side_effect(self._side_effect_refusal(), f"microbatches={request.count}")
        elif not verdict.allows_side_effect:
            verdict.keep_whole(self._side_effect_refusal())

    def _side_effect_refusal(self) -> Refusal:
        return Refusal(Code.SIDE_EFFECT, f"the loss changes {self._side_effect!r}")

    def _warn_of_side_effect(self, refusal: Refusal, cause: str) -> None:
        if not self._has_warned_of_side_effect:
            self._has_warned_of_side_effect = True
            warn(
                f"{refusal.text}, and {cause} makes it do so once for each microbatch. To get one value for the "
                "batch, return it among the outputs of the loss function.",
                ScheduleWarning,
            )

    def _make_check(
        self, probe: Probe, rows: Rows, verdict: Verdict, request: SplitRequest, *, is_thorough: bool
    ) -> Check:
        is_familiar = rows.size in verdict.evidence.sizes and _covers(verdict.evidence, rows, request)
        runs = CheckRuns(self._model, self._loss, self._device, probe, request.limit)
        is_repeat = is_familiar and not is_thorough
        return Check(runs, request.padding_ids, needs_outputs=not request.count, is_repeat=is_repeat)


def _allowed_split(rows: Rows, verdict: Verdict, request: SplitRequest) -> Split | None:
    """Return the split that ``verdict`` allows; None if the weightings that have matched disagree about it."""
    evidence = verdict.evidence
    if verdict.refusal or not evidence.weightings:  # without a refusal, the batch was not worth comparing
        return Split.whole(rows.batch, verdict.refusal or NOT_FASTER)
    groups, skips = request.groups(rows, evidence)
    split = weighted_split(rows, verdict, groups, request.padding_ids)
    if split is None:
        return None
    verdict.checks.note_decided()
    return split._replace(needs_skipping=skips)


def weighted_split(
    rows: Rows, verdict: Verdict, groups: Sequence[list[int]], padding_ids: Sequence[int]
) -> Split | None:
    """Make microbatches of these samples; None if the weightings that have matched disagree about their shares."""
    evidence = verdict.evidence
    microbatches = [make_microbatch(rows, group, evidence.sides, padding_ids) for group in groups]
    if len(groups) == 1 and not any(map(any, microbatches[0].cuts)):
        return Split.whole(rows.batch, NOT_FASTER)

    best = evidence.weightings[0]
    counted = [name for name in evidence.weightings if name not in _TOLD_BY_FORWARDS]
    # Coefficients will show whether the best weighting is right, unless a fused loss hides its divisor.
    hides_divisor = evidence.form is not None and OPAQUE in evidence.form.kinds
    shares = agreed_shares(microbatches, counted if hides_divisor else counted[:1])
    is_told_later = best in _TOLD_BY_FORWARDS
    if shares is None and not is_told_later:
        return None

    reason = "the gradient check passed with losses " + ("summed" if best == SUM else f"weighted by {best}")
    if evidence.untrimmed:
        reason += f"; padding stays because with trimming {evidence.untrimmed.text}"
    return Split(
        microbatches,
        reason,
        shares=shares or [len(group) / rows.size for group in groups],
        weighting=best if is_told_later else "",
        verdict=verdict,
    )


def _is_new(rows: Rows, verdict: Verdict, request: SplitRequest) -> bool:
    """Whether a batch differs from those that have passed. After a refusal nothing is checked before it is due."""
    if verdict.refusal:
        return False
    return not _covers(verdict.evidence, rows, request)


def _covers(evidence: Evidence, rows: Rows, request: SplitRequest) -> bool:
    """Whether a check has passed on a batch that was padded as this one is."""
    fields = fields_of(rows.batch)
    if not evidence.weightings or any(side.width(fields) is None for side in evidence.sides):
        return False
    if not request.trim or evidence.untrimmed:
        return True
    trimmed = {name for side in evidence.sides for name in side.fills}
    others = {name: tensor for name, tensor in fields.items() if name not in trimmed}
    return not request.sides_of(others)


def _sides_to_try(rows: Rows, verdict: Verdict, request: SplitRequest) -> tuple[list[Side], Refusal | None]:
    """Return the padded sides that might be trimmed, and the reason why any other padding must stay."""
    evidence = verdict.evidence
    if verdict.reads_padding:
        return [], Refusal(Code.READS_PADDING, READS_PADDING, Feature.TRIM)
    may_trim_more_now = evidence.has_faint_term and evidence.untrimmed
    if _covers(evidence, rows, request) and not may_trim_more_now:
        without_minimum = [Side(side.fills, side.left, length_field=side.length_field) for side in evidence.sides]
        return without_minimum, evidence.untrimmed
    if not request.trim:
        return [], None

    fields = fields_of(rows.batch)
    sides = []
    untrimmed = None
    for side in request.sides_of(rows.batch):
        unpadded = side.unpadded(fields)
        if not unpadded:
            sides.append(side)
        elif untrimmed is None:
            text = f"{unpadded[0]!r} would lose values that are not padding"
            untrimmed = Refusal(Code.NOT_PADDING, text, Feature.TRIM)
    return sides, untrimmed


def _first_match(check: Check, rows: Rows, verdict: Verdict, request: SplitRequest) -> Evidence:
    """Check with all sides trimmed, then with none, and if that passes with only the first. Raise if all fail."""
    sides, untrimmed = _sides_to_try(rows, verdict, request)
    outcome = _try_sides(check, rows, verdict, request, sides, untrimmed)
    if isinstance(outcome, Refusal) and sides:
        untrimmed = untrimmed or outcome.of(Feature.TRIM)
        outcome = _try_sides(check, rows, verdict, request, [], untrimmed)
        if isinstance(outcome, Evidence) and len(sides) > 1:
            with_first = _try_sides(check, rows, verdict, request, sides[:1], untrimmed)
            outcome = with_first if isinstance(with_first, Evidence) else outcome
    if isinstance(outcome, Refusal):
        raise Refused(*outcome)
    return outcome


def _try_sides(
    check: Check, rows: Rows, verdict: Verdict, request: SplitRequest, sides: list[Side], untrimmed: Refusal | None
) -> Evidence | Refusal:
    """Compare with some sides trimmed. A refusal is returned if trimming less may help, and is raised otherwise."""
    max_min_rows = _MAX_MIN_ROWS if rows.size >= 2 * _MAX_MIN_ROWS else 1
    for min_rows in range(verdict.evidence.min_rows, max_min_rows + 1):
        try:
            if verdict.evidence.cost is None:
                verdict.note_cost(check.measure(rows, sides))
            known = verdict.evidence
            if not request.needs_check(request.objection(rows, known, was_split=verdict.allows_splitting)):
                return known
            keeps_outputs = known.weightings and len(sides) == len(known.sides)  # the merge rules name the sides
            outputs = known.outputs if keeps_outputs else None
            evidence = replace(known, sides=sides, untrimmed=untrimmed, min_rows=min_rows, outputs=outputs)
            evidence = check.compare_gradients(rows, evidence, can_repeat=request.can_repeat)
            is_in_32_bits = check.runs.probe.output_tolerance < TOLERANCE_IN_16_BITS
            if is_in_32_bits and _can_audit_compare_losses(rows, evidence, request):
                return check.compare_losses_of_few(evidence)
            check.compare_with_more_padding(evidence)
            return check.compare_losses(rows, evidence, request.checked_groups)
        except Mismatch as error:
            return error.refusal
        except Refused:
            raise
        except Exception as error:
            if not is_due_to_the_loss(error):
                raise
            refusal = _refusal_for(error)
    return refusal


def _can_audit_compare_losses(rows: Rows, evidence: Evidence, request: SplitRequest) -> bool:
    """Whether the audit can replace a first check's comparison of losses, because it runs the same microbatches."""
    form = evidence.form
    if not request.is_audited or evidence.sizes or form is None:
        return False
    if form.per_sample or OPAQUE in form.kinds:  # only values tell the weightings of such terms apart
        return False
    if evidence.outputs is None or not all(str(name).startswith(SHAPES) for name in evidence.outputs):
        return False  # only values tell the merge rules of outputs apart, too
    groups, _ = request.groups(rows, evidence)
    return groups == request.checked_groups(rows, evidence, is_repeat=False)


def _refusal_for(error: Exception) -> Refusal:
    """Turn an error in the check into a temporary refusal, since it may be due to this one batch."""
    return refusal_for(error, "the loss", " in the gradient check", Scope.UNTIL_RETRY)


def _warn_of_withdrawal(passed_at: int, batch_number: int, consequence: str, refusal: Refusal) -> None:
    affected = "Outputs" if refusal.code is Code.OUTPUT else "Gradients"
    warn(
        f"the gradient check passed at batch {passed_at} but fails at batch {batch_number}, counting from 0. "
        f"{affected} since batch {passed_at} may differ from the plain loop's. Batches now {consequence}, because "
        f"{refusal.text}. To keep them whole from the start, pass microbatches=1.",
        ScheduleWarning,
    )
