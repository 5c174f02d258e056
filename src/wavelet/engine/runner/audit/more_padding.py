"""Audits skipping and trimming on samples that are mostly padding, where a dependence on the padding shows best.

Those samples are made up, so only a difference in the results counts as a fault. If the loss or a verification rejects
them, other samples are tried. These runs do not change the engine's verdicts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial

from torch import Tensor

from wavelet.batch.padding import Side
from wavelet.batch.rows import Rows, fields_of, map_fields
from wavelet.engine.runner.attempts.attempt import Attempt
from wavelet.engine.runner.audit import parts
from wavelet.engine.runner.audit.baseline import Baseline, Difference, Inconclusive, inconclusive_if_it_raises
from wavelet.engine.runner.audit.runs import candidate_for, run_candidate
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.features.interface import Rerun
from wavelet.safety.checks.more_padding import LEAST_GRADIENT, fully_trimmed, with_more_padding
from wavelet.safety.checks.projection import norm_of
from wavelet.safety.checks.sampling import shortest_with_labels
from wavelet.safety.checks.stand_ins import StandIns


def fault_with_more_padding(audited: Attempt, context: BatchContext, norm: float) -> Difference | None:
    """Compare an attempt's features with the plain loop on heavily padded samples. Return the fault, or None.

    Args:
        audited: The attempt that the audit compares with the plain loop on real samples.
        context: The context of the real samples.
        norm: The norm of the real samples' gradient.

    Raises:
        Inconclusive: All padded samples were rejected, and the gradient check has relied on this comparison.
    """
    choice = audited.choice
    is_owed_to_check = choice.awaits_whole_batch and bool(choice.split.sides)
    if not (choice.omits_padding or is_owed_to_check):
        return None
    was_rejected = False
    for rows in _samples_to_try(choice, context):
        try:
            with inconclusive_if_it_raises():
                return _first_fault(audited, rows, context, norm)
        except Inconclusive:
            was_rejected = True
    if was_rejected and is_owed_to_check:  # the check does not skip, and so may still be able to compare them
        raise Inconclusive("samples with more padding are rejected")
    return None


def _samples_to_try(choice: BatchChoice, context: BatchContext) -> Iterator[Rows]:
    """Yield samples with more padding. Each of several texts in a sample, as in multiple choice, is padded as a row."""
    batch = context.batch
    rows = context.rows if isinstance(context.rows, Rows) else Rows(batch, 1, lambda _: batch, is_aligned=False)
    if sides := context.sides or choice.split.sides:
        yield from _few_and_then_all(rows, sides, choice)
        return

    nested = {name: field for name, field in fields_of(batch).items() if field.dim() == 3}
    num_texts = {name: field.size(1) for name, field in nested.items() if not field.is_floating_point()}
    if not num_texts:
        return

    def flatten(name: str, field: Tensor) -> Tensor:
        return field.flatten(0, 1) if name in num_texts else field

    def unflatten(name: str, field: Tensor) -> Tensor:
        return field.unflatten(0, (-1, num_texts[name])) if name in num_texts else field

    flat = rows.subset(range(rows.size), partial(map_fields, change=flatten))._replace(is_aligned=False)
    for padded in _few_and_then_all(flat, context.sides_of(flat.batch), choice):
        yield padded.subset(range(padded.size), partial(map_fields, change=unflatten))


def _few_and_then_all(rows: Rows, sides: Sequence[Side], choice: BatchChoice) -> Iterator[Rows]:
    """Yield as few padded samples as the loss may take, and then all, since the loss may need samples in groups."""
    few = shortest_with_labels(rows, sides, parts.fewest_samples(choice))
    may_widen = choice.room is None
    yield from with_more_padding(rows, few, sides, may_widen=may_widen)
    if choice.split.is_whole and len(few) < rows.size:
        yield from with_more_padding(rows, list(range(rows.size)), sides, may_widen=may_widen)


def _first_fault(audited: Attempt, rows: Rows, context: BatchContext, norm: float) -> Difference | None:
    """Compare these samples. Raises `Inconclusive`, or whatever they make the loss or an attempt raise."""
    baseline = Baseline(audited.workspace, audited.request, rows.batch, context.sides_of)
    plain = baseline.reference.outcome
    lacks_gradient = norm_of(plain.gradient) <= LEAST_GRADIENT * norm
    if not plain.is_finite or lacks_gradient:
        raise Inconclusive("the samples have no gradient to compare")
    ledger = audited.choice.ledger
    stand_ins = (ledger and ledger.stand_ins) or StandIns.OUTLIERS
    for way in _ways_for(rows, _for_made_up_samples(audited.choice), context):
        candidate = candidate_for(audited.workspace, way, audited.request, is_trial=True, stand_ins=stand_ins)
        difference = baseline.difference(candidate, run_candidate(candidate, baseline.reference))
        if not difference.is_rounding:
            return difference._replace(where=" on samples with more padding")
    return None


def _ways_for(rows: Rows, choice: BatchChoice, context: BatchContext) -> Iterator[BatchChoice]:
    """Yield ``choice`` adapted to these samples. Trimming leaves little padding, so skipping gets its own run."""
    way = parts.choice_for(parts.AuditedPart(rows, [list(range(rows.size))], may_overlap=False), choice, context)
    if way is None:
        raise Inconclusive("it is not known how to weigh the samples")
    if way.skips and way.split.is_trimmed:
        yield way.with_split(way.split.untrimmed(rows))
    yield way


def _for_made_up_samples(choice: BatchChoice) -> BatchChoice:
    """Return a choice that trims all padding, and has its own copies of the verdicts to which an attempt adds."""
    verdict = deepcopy(choice.split.verdict)
    if verdict is not None:
        verdict = replace(verdict, evidence=replace(verdict.evidence, sides=fully_trimmed(verdict.evidence.sides)))
    choice = choice.with_split(choice.split._replace(verdict=verdict)).for_rerun(Rerun(is_made_up=True))
    return choice._replace(verdict=deepcopy(choice.verdict), program=None)
