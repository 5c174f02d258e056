"""Compares a batch's real attempt with the plain loop, which saves the audit an optimized run of its own.

The real attempt gets the audit's stand-ins but no sandbox, and counts only if it passes outright. Otherwise it is
undone, and the audit makes its own run after all, to find the cause. So this changes an audit's cost, but not its
verdict.
"""

from __future__ import annotations

import gc

from wavelet._utils._torch.collectives import has_other_ranks
from wavelet.engine.runner.attempts.attempt import Attempt
from wavelet.engine.runner.audit.baseline import Baseline, Difference
from wavelet.engine.runner.audit.outcome import BatchOutcome, keeps_numbers
from wavelet.engine.runner.audit.runs import Reference, outcome_of
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.model.program import NewProgram


def can_be_compared(choice: BatchChoice, context: BatchContext, reference: Reference) -> bool:
    """Whether the real attempt would compute what the ``reference`` has, and could be undone until it is compared."""
    model, conduct = context.model, reference.conduct
    if conduct.has_dropout or conduct.needs_sandbox:
        return False
    if model.has_only_detachable_hooks():  # the reference has run without them
        return False
    if has_other_ranks() or model.communicates:  # a collective that other ranks have joined cannot be repeated
        return False
    if choice.room is not None:  # a budget has no room for the comparison beside a step
        return False
    if model.device.type != "cpu":  # an assertion about a stand-in would end a GPU's process
        return False
    if not choice.is_verified and choice.ledger is None:  # the loss gets no copy of the batch, and may edit it
        return False
    if context.accumulates and not choice.is_verified:  # the attempt adds to the earlier gradients directly
        return False
    if len(reference.trained) > len(model.parameters):  # only parameters' gradients are sure to be kept apart
        return False
    # The user would get outputs or kept values that hold outliers.
    if choice.skips and (conduct.returns_features or keeps_numbers(reference.outcome)):
        return False
    # A resumed run is audited at other batches than an uninterrupted run, and both must be bitwise equal.
    return context.number == 0 or not any(feature.rounds_otherwise_in_audit for feature in choice.features)


def commit_if_equal(attempt: Attempt, baseline: Baseline) -> Difference | None:
    """Run a real attempt, and return how it differs from the plain loop. Return None if it was undone."""
    try:
        return _run_and_compare(attempt, baseline)
    except NewProgram:
        raise
    except Exception:  # the audit's own run will raise it again, where its cause can be told
        pass
    gc.collect()  # the graph may be in a cycle with the error
    return None


def _run_and_compare(attempt: Attempt, baseline: Baseline) -> Difference | None:
    reference = baseline.reference
    with attempt:
        attempt.run()
        attempt.verify()
        if not attempt.gradient.shares.factor:  # the batch has no weight, and so no gradient to compare
            return None
        changed = attempt.saved.loss_state.new_values()
        if changed.keys() != reference.outcome.state.keys():  # an outlier may have set off an alarm
            return None
        found = _at_scale_of_reference(outcome_of(attempt, reference, attempt.saved), attempt)
        if not baseline.is_within_tolerance(found):
            return None
        difference = baseline.difference(attempt, found)
        if not (difference.is_rounding and baseline.completes_checks(attempt)):
            return None
        attempt.commit()
    return difference


def _at_scale_of_reference(found: BatchOutcome, attempt: Attempt) -> BatchOutcome:
    """Rescale an attempt's gradient, which is not corrected yet, to the estimated factor that the plain loop used."""
    shares = attempt.gradient.shares
    scale = shares.correction * (attempt.request.estimate or 1.0) / shares.factor
    return found._replace(gradient={key: scale * values for key, values in found.gradient.items()})
