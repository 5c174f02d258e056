"""What a batch gives up after an error, so that its next attempt can succeed.

| The error | What is given up |
|---|---|
| A refusal of a part of the fast path | That part |
| A refusal of the microbatches | Nothing if another check may help, and otherwise the microbatches |
| A failed audit | The feature that it names |
| An expert that only padding may reach | Skipping and trimming |
| A new program | Nothing; the next attempt is checked and audited first |
| A refusal of the budget's plan | The plan, which is made again with what the attempt has shown |
| A failed allocation under a budget | Half of the memory that the plan has used |
| A fault in Wavelet's own code | Every feature, with a warning |
| Any other error, while a feature was on | Every feature that may have caused it |

If nothing is left to give up, the error is the user's, and is raised.
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Sequence
from typing import NoReturn

from wavelet.devices import Device
from wavelet.devices.gradients import Gradients
from wavelet.engine.synchronous.attempts.attempt import Attempt, Workspace
from wavelet.engine.synchronous.audit.auditor import AuditFailed
from wavelet.engine.synchronous.audit.comparison import AuditAgain
from wavelet.engine.synchronous.budget.planner import BudgetPlanner
from wavelet.engine.synchronous.choosing.choice import BatchChoice
from wavelet.engine.synchronous.model import Model
from wavelet.engine.synchronous.ranks.correction import Correction, LocalPeers
from wavelet.engine.synchronous.ranks.peers import Peers
from wavelet.engine.synchronous.request import GradientRequest
from wavelet.waves.checks.outside_ddp import CallsDDP
from wavelet.waves.faults import is_own_fault
from wavelet.waves.memory.available import is_allocation_failure
from wavelet.waves.microbatches.retry import Retry, drop_frames, may_be_due_to_splitting
from wavelet.waves.program import NewProgram
from wavelet.waves.refusal import Code, Feature, Refusal, Refused, blames_fast_path, refused_feature
from wavelet.waves.skipping.experts import ExpertUnreached

logger = logging.getLogger("wavelet")
_MAX_FAILED_ALLOCATIONS = 5
"""Each halves the memory for activations. If a thirty-second of it cannot be had, something else is wrong."""
_LEFT_OUT = "this batch's audit has left that out to look for a fault"


class Recovery:
    """Carries one batch from each attempt to the next. ``standing`` are the refusals of earlier audits.

    Attributes:
        retry: what the batch has given up so far.
        peers: for its next attempt. Once a gradient has been taken back, that is local.
    """

    def __init__(
        self,
        model: Model,
        device: Device,
        planner: BudgetPlanner | None,
        request: GradientRequest,
        peers: Peers,
        standing: Sequence[Refusal],
    ) -> None:
        self._model = model
        self._device = device
        self._planner = planner
        self._correction: Correction | None = None
        self._suspect: Refusal | None = None  # the last feature that an audit has blamed
        self._num_failed_allocations = 0
        self._has_choice_faulted = False
        self._has_garbage = False
        self._has_new_path = False
        self.retry = Retry(is_bounded=planner is not None)
        self.retry.give_up(standing)
        self._standing = standing
        self._request = request
        self.peers = peers

    def next_attempt(self, workspace: Workspace, choice: BatchChoice) -> Attempt:
        """Make an attempt with the request and the peers that hold now."""
        is_repeated = any(refusal not in self._standing for refusal in self.retry.refusals.values())
        return Attempt(workspace, choice, self._request, self.peers, is_repeated=is_repeated)

    def give_up(self, error: Exception, attempt: Attempt | None) -> bool:
        """Prepare the next attempt, or return False if none could succeed. Without ``attempt``, choosing has raised."""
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
        """Free what a failed attempt has left in reference cycles, and then measure what it has found new."""
        if self._has_garbage:
            self._has_garbage = False
            gc.collect()
            self._device.give_back()
        if self._has_new_path and self._planner is not None:
            self._has_new_path = False
            self._planner.gating.measure_new_path()

    def take_correction(self) -> Gradients | None:
        """After the last attempt, return what must be added to a gradient that other ranks have; usually None."""
        return None if self._correction is None else self._correction.take()

    def _after_audit(self, refusal: Refusal) -> None:
        """Give up a suspect. The one before it was not at fault, so its reason must not quote the difference."""
        if refusal.code is Code.DIFFERENT_RESULT:
            if self._suspect is not None:
                self.retry.give_up([self._suspect._replace(text=_LEFT_OUT)])
            self._suspect = refusal
        self.retry.give_up([refusal])

    def _after_choosing(self, error: Exception) -> bool:
        if is_own_fault(error) and not self._has_choice_faulted:  # the plain way is chosen by the same code
            self._has_choice_faulted = True
            self.retry.after_fault(error)
            return True
        planner = self._planner
        if planner is None:  # the checks turn what the loss raises into refusals themselves
            return False
        if isinstance(error, CallsDDP):
            _raise_unmeasurable(error)
        if refused_feature(error) is Feature.DROPPED_CACHES:
            return planner.keep_caches()
        if planner.meter.has_raised(error):
            return self._after_measuring(error)
        if isinstance(error, Refused) and error.refusal.feature not in self.retry.refusals:
            self._has_garbage = False  # the plan has no room for a feature, and nothing has run
            self.retry.give_up([error.refusal])
            return True
        return self._after_failed_allocation(error)

    def _after_measuring(self, error: Exception) -> bool:
        if isinstance(error, Refused) and blames_fast_path(error):
            self.retry.give_up([error.refusal.of(Feature.TOKENS)])
            return True
        if may_be_due_to_splitting(error) and not self.retry.must_stay_whole:
            self.retry.after_split_failed(error, None)
            return True
        return self._after_failed_allocation(error)

    def _after_attempt(self, error: Exception, attempt: Attempt) -> bool:
        inside = attempt.choice.inside
        if inside is not None and inside.fault_report:
            self.retry.keep_report(inside.fault_report)
        if isinstance(error, CallsDDP):
            if self._planner is not None:
                _raise_unmeasurable(error)
            self._model.note_outside(error.wrapper)  # from now on all batches run as in the plain loop
            self.retry.start_over()
            return True
        if isinstance(error, Refused) and error.refusal.feature in (Feature.PLAN, Feature.DROPPED_CACHES):
            return self._plan_again(error, attempt)
        if isinstance(error, ExpertUnreached):
            self.retry.give_up([error.refusal.of(Feature.TOKENS), error.refusal.of(Feature.TRIM)])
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
        return self._after_failed_allocation(error)

    def _give_up_suspects(self, error: Exception, choice: BatchChoice) -> None:
        """A refusal says what is at fault. Any other error may be due to the split as well as to the fast path."""
        names_fast_path = blames_fast_path(error)
        names_split = isinstance(error, Refused) and not names_fast_path and not choice.split.is_whole
        if choice.fast is not None and not names_split:
            self.retry.give_up(choice.fast.failed(error))
        if names_fast_path:
            return
        if choice.inside is not None and isinstance(error, Refused):
            self.retry.give_up([error.refusal.of(Feature.INSIDE)])
        if not choice.split.is_whole:
            self.retry.after_split_failed(error, choice.split.verdict)

    def _take_back(self, error: Refused, attempt: Attempt) -> None:
        self._correction = Correction(self._model, attempt, error.refusal)
        self._request = self._correction.request
        self.peers = LocalPeers()

    def _plan_again(self, error: Refused, attempt: Attempt) -> bool:
        """Raise if the ranks would then call their collectives unequally often."""
        assert self._planner is not None
        if error.refusal.code is Code.NEW_PATH:
            self._has_new_path = True
            return True
        have_ranks_voted = self._model.is_sharded and error.refusal.feature is Feature.PLAN
        if attempt.gradient.is_spoiled or (self._planner.meter.communicates and not have_ranks_voted):
            raise RuntimeError(
                f"this rank must repeat its batch ({error}), but cannot, because the loss or the model communicates "
                "with the other ranks. Raise the budget, or pass microbatches=1."
            ) from error
        return error.refusal.feature is Feature.PLAN or self._planner.keep_caches()

    def _after_failed_allocation(self, error: Exception) -> bool:
        """Whether ``error`` is one, and later plans take less. DDP and FSDP cannot start over on one rank."""
        if self._planner is None or self._model.communicates or not is_allocation_failure(error):
            return False
        self._num_failed_allocations += 1
        if self._num_failed_allocations > _MAX_FAILED_ALLOCATIONS:
            return False
        # The text alone, since a log record would keep the error's frames.
        logger.warning(
            "An allocation failed within the budget, so the batch is repeated in less memory: %s", str(error)
        )
        self._planner.shrink()
        return True


def _raise_unmeasurable(error: CallsDDP) -> NoReturn:
    raise ValueError(
        f"{error}, so its memory cannot be measured: leave the budget out, or give the engine an nn.ModuleList of all "
        "DDP modules as its model."
    ) from None
