"""Recovery from the errors that occur only under a budget, in addition to those that `Recovery` handles.

| The error | What is given up |
|---|---|
| A refusal of the budget's plan | The plan, which is made again with what the attempt has shown |
| A failed allocation under a budget | Half of the memory that the plan has used |
"""

from __future__ import annotations

import logging
from typing import Any, NoReturn

from wavelet.decisions.refusal import Code, Feature, Refused, blames_fast_path, refused_feature
from wavelet.devices.available_memory import is_allocation_failure
from wavelet.engine.runner.attempts.attempt import Attempt
from wavelet.engine.runner.attempts.recovery import Recovery
from wavelet.engine.runner.budget.planner import BudgetPlanner
from wavelet.engine.runner.inside.modules import InsideModules
from wavelet.optimizations.kernels.registry import parts_without_skipping
from wavelet.optimizations.microbatches.retry import may_be_due_to_splitting
from wavelet.safety.state.module_changes import CallsDDP

logger = logging.getLogger("wavelet")
_MAX_FAILED_ALLOCATIONS = 5
"""The retry limit. Each retry halves the activation memory, and if 1/32 of it fails, something else is wrong."""


class BudgetRecovery(Recovery):
    """Decides how to retry a failed batch under a budget. The arguments after ``planner`` are those of `Recovery`.

    Each ``_after_`` method returns whether the batch can be tried again. It either adds a feature to ``retry``, which
    lists what the next attempt must do without, or changes how the ``planner`` fits that attempt into the budget.
    """

    _is_bounded = True

    def __init__(self, planner: BudgetPlanner, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._planner = planner
        self._num_failed_allocations = 0
        self._has_new_path = False

    def clean_up(self) -> None:
        """Clean up after a failed attempt, and measure any new path that its forward took through the model."""
        super().clean_up()
        if self._has_new_path:
            self._has_new_path = False
            self._planner.gating.measure_new_path()

    def _after_choosing(self, error: Exception) -> bool:
        if super()._after_choosing(error):
            return True
        if isinstance(error, CallsDDP):
            _raise_unmeasurable(error)
        if refused_feature(error) is Feature.DROPPED_CACHES:
            return self._planner.keep_caches()
        if self._planner.meter.has_raised(error):
            return self._after_measuring(error)
        if isinstance(error, Refused) and error.refusal.feature not in self.retry.refusals:
            self._has_garbage = False  # the plan has no room for a feature, and nothing has run
            self.retry.give_up([error.refusal])
            return True
        return self._after_failed_allocation(error)

    def _after_measuring(self, error: Exception) -> bool:
        fast = self._planner.meter.last_fast_path
        if fast is not None and not fast.skips and (blames_fast_path(error) or may_be_due_to_splitting(error)):
            self.retry.give_up(fast.failed(error))
            return True
        if isinstance(error, Refused) and blames_fast_path(error):
            is_kernel = error.refusal.feature in parts_without_skipping()
            self.retry.give_up([error.refusal if is_kernel else error.refusal.of(Feature.TOKENS)])
            return True
        if may_be_due_to_splitting(error) and not self.retry.must_stay_whole:
            self.retry.after_split_failed(error, None)
            return True
        return self._after_failed_allocation(error)

    def _after_attempt(self, error: Exception, attempt: Attempt) -> bool:
        for feature in attempt.choice.features:
            if isinstance(feature, InsideModules) and feature.fault_report:
                self.retry.keep_report(feature.fault_report)
        if isinstance(error, CallsDDP):
            _raise_unmeasurable(error)
        if isinstance(error, Refused) and error.refusal.feature in (Feature.PLAN, Feature.DROPPED_CACHES):
            return self._plan_again(error, attempt)
        return super()._after_attempt(error, attempt) or self._after_failed_allocation(error)

    def _plan_again(self, error: Refused, attempt: Attempt) -> bool:
        """Return whether to plan the batch again. Raise if a repeat would put the ranks' collectives out of step."""
        if error.refusal.code is Code.NEW_PATH:
            self._has_new_path = True
            return True
        have_ranks_voted = self._workspace.model.is_sharded and error.refusal.feature is Feature.PLAN
        if attempt.gradient.is_spoiled or (self._planner.meter.communicates and not have_ranks_voted):
            raise RuntimeError(
                f"this rank must repeat its batch ({error}), but cannot, because the loss or the model communicates "
                "with the other ranks. Raise the budget, or pass microbatches=1."
            ) from error
        return error.refusal.feature is Feature.PLAN or self._planner.keep_caches()

    def _after_failed_allocation(self, error: Exception) -> bool:
        """If ``error`` is a failed allocation, shrink later plans, and return whether the batch can be repeated.

        Under DDP and FSDP it cannot, since one rank cannot start over alone.
        """
        if self._workspace.model.communicates or not is_allocation_failure(error):
            return False
        self._num_failed_allocations += 1
        if self._num_failed_allocations > _MAX_FAILED_ALLOCATIONS:
            return False
        # Log only the text, since a log record would keep the error's frames alive.
        logger.warning(
            "An allocation failed within the budget, so the batch is repeated in less memory: %s", str(error)
        )
        self._planner.room.shrink()
        return True


def _raise_unmeasurable(error: CallsDDP) -> NoReturn:
    raise ValueError(
        f"{error}, so its memory cannot be measured: leave the budget out, or give the engine an nn.ModuleList of all "
        "DDP modules as its model."
    ) from None
