"""Error recovery: decides which features a batch gives up after an error, so that its next attempt can succeed.

| The error | What is given up |
|---|---|
| A refusal that names a feature | That feature's `give_up` decides. The feature may stay on and be checked again |
| A failed audit | The feature that it names |
| Data that do not suit some features | Those features, for this batch alone |
| A forward that calls unaudited code | Nothing; the next attempt is checked and audited first |
| A fault in Wavelet's own code | Every feature, with a warning |
| Any other error, while a feature was on | Every feature that may have caused it |

If nothing is left to give up, the error is the user's, and is raised.
"""

from __future__ import annotations

import gc
from collections.abc import Sequence

from wavelet.decisions.faults import is_own_fault
from wavelet.decisions.refusal import Code, Refusal, Refused, Unsuitable
from wavelet.devices.gradients import Gradients
from wavelet.engine.runner.attempts.attempt import Attempt, Workspace
from wavelet.engine.runner.attempts.shares import GradientRequest
from wavelet.engine.runner.audit.auditor import AuditFailed
from wavelet.engine.runner.audit.comparison import AuditAgain
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.ranks.correction import Correction, LocalPeers
from wavelet.engine.runner.ranks.peers import Peers
from wavelet.model.program import NewProgram
from wavelet.optimizations.microbatches.retry import Retry, drop_frames, may_be_due_to_splitting
from wavelet.safety.state.module_changes import CallsDDP

_LEFT_OUT = "this batch's audit has left that out to look for a fault"


class Recovery:
    """Carries one batch from each attempt to the next. The runner calls `prepare_retry` after each error.

    Args:
        standing: The refusals of earlier audits, whose features are off from the first attempt on.

    Attributes:
        retry: The features that the batch has given up so far.
        peers: The next attempt's communication with other ranks. It becomes `LocalPeers` once a gradient that was
            already sent needs a correction.
    """

    _is_bounded = False  # whether there is a memory budget; `BudgetRecovery` overrides it

    def __init__(
        self, workspace: Workspace, request: GradientRequest, peers: Peers, standing: Sequence[Refusal]
    ) -> None:
        self._workspace = workspace
        self._correction: Correction | None = None
        self._suspect: Refusal | None = None  # the last feature that an audit has blamed
        self._has_choice_faulted = False
        self._has_garbage = False
        self.retry = Retry(is_bounded=self._is_bounded)
        self.retry.give_up(standing)
        self._standing = standing
        self._request = request
        self.peers = peers

    def next_attempt(self, choice: BatchChoice) -> Attempt:
        """Make an attempt with the request and the peers that hold now."""
        is_repeated = any(refusal not in self._standing for refusal in self.retry.refusals.values())
        return Attempt(self._workspace, choice, self._request, self.peers, is_repeated=is_repeated)

    def prepare_retry(self, error: Exception, attempt: Attempt | None) -> bool:
        """Prepare the next attempt after ``error`` and return True, or return False if no attempt could succeed.

        ``attempt`` is the attempt that has failed, or None if the error was raised while the features were chosen.
        """
        self._has_garbage = True
        may_repeat = False
        try:
            if isinstance(error, AuditFailed):
                self._after_audit(error.refusal)
                may_repeat = True
            elif isinstance(error, AuditAgain):
                may_repeat = True
            elif isinstance(error, NewProgram):
                assert attempt is not None
                attempt.choice.forget_checks()  # only a check notices what the new code changes outside the model
                may_repeat = True
            elif attempt is not None:
                may_repeat = attempt.has_begun and self._after_attempt(error, attempt)
            else:
                may_repeat = self._after_choosing(error)
        finally:
            if not may_repeat:
                self.peers.abandon_choice()
        if may_repeat:
            drop_frames(error)
        return may_repeat

    def clean_up(self) -> None:
        """Free what a failed attempt has left in reference cycles."""
        if self._has_garbage:
            self._has_garbage = False
            gc.collect()
            self._workspace.device.give_back()

    def take_correction(self) -> Gradients | None:
        """After the last attempt, return the correction to a gradient that was already sent; usually None."""
        return None if self._correction is None else self._correction.take()

    def _after_audit(self, refusal: Refusal) -> None:
        """Give up the feature that an audit suspects.

        A further mismatch means that the previous suspect was not the cause. That feature stays off for this batch, but
        gets a reason that does not blame it.
        """
        if refusal.code is Code.DIFFERENT_RESULT:
            if self._suspect is not None:
                self.retry.give_up([self._suspect._replace(code=Code.NOT_AUDITED, text=_LEFT_OUT)])
            self._suspect = refusal
        self.retry.give_up([refusal])

    def _after_choosing(self, error: Exception) -> bool:
        # Retry only once after a fault, since the same faulty code also chooses the attempt without features.
        if is_own_fault(error) and not self._has_choice_faulted:
            self._has_choice_faulted = True
            self.retry.after_fault(error)
            return True
        return False  # no retry can help, since the checks already turn the loss's errors into refusals

    def _after_attempt(self, error: Exception, attempt: Attempt) -> bool:
        if isinstance(error, CallsDDP):
            self._workspace.model.note_outside(error.wrapper)  # from now on all batches run as in the plain loop
            self.retry.start_over()
            return True
        if isinstance(error, Unsuitable):
            self.retry.give_up(map(error.refusal.of, error.features))
            return True
        if isinstance(error, Refused) and attempt.was_sent:
            self._take_back(error, attempt)
            self._give_up_suspects(error, attempt.choice)
            return True
        if attempt.can_be_repeated_after(error):
            if is_own_fault(error):
                self._give_up_suspects(error, attempt.choice)
                self.retry.after_fault(error)
                return True
            if may_be_due_to_splitting(error):
                self._give_up_suspects(error, attempt.choice)
                return True
        return False

    def _give_up_suspects(self, error: Exception, choice: BatchChoice) -> None:
        """Give up the feature that a refusal names, or else every feature that may have caused the error."""
        suspects = [feature for feature in choice.features if feature.may_have_caused(error)]
        named = [feature for feature in suspects if isinstance(error, Refused) and feature.is_named_by(error.refusal)]
        for feature in named[:1] or suspects:
            feature.give_up(error, self.retry)

    def _take_back(self, error: Refused, attempt: Attempt) -> None:
        """Make the next attempts compute, on this rank alone, a correction to the gradient that ``attempt`` sent."""
        self._correction = Correction(attempt, error.refusal)
        self._request = self._correction.request
        self.peers = LocalPeers()
