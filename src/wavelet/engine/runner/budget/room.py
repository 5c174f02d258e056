"""How much of a budget is left for the activations of a batch.

For example, a budget of 1,000 MB with 590 MB resting and a batch of 5 MB leaves 400 MB.
"""

import logging
import math
from dataclasses import replace
from typing import Any, NamedTuple

from wavelet.budget.budget import Budget
from wavelet.budget.costs import SMALL_BYTES, one_wave_bytes
from wavelet.budget.plan import Plan, at_least
from wavelet.budget.profile import Profile
from wavelet.devices import bytes_of, tensors_in
from wavelet.engine.runner.budget.resting import Resting
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.model import Model

logger = logging.getLogger("wavelet")

_SAVED_BUDGET_EXCESS = 1.1
"""The factor by which a saved budget may exceed an automatic one. Free memory varies a little between runs."""


class BatchMemory(NamedTuple):
    """The bytes that one batch has to plan with.

    Args:
        batch: The bytes of the batch's own tensors, including their copies in microbatches.
        room: The bytes for activations. It is infinite if the budget is a ratio, which depends on the microbatches.
    """

    resting: Resting
    batch: int
    room: float


class Room:
    """The memory for activations under an engine's budget or given plan.

    Attributes:
        last_bytes: The bytes of activations that the last batch was allowed to hold.
    """

    def __init__(self, model: Model, budget: Budget | None, given_plan: Plan | None) -> None:
        self._model = model
        self._budget = budget
        self._given_plan = given_plan
        self.last_bytes = 0

    def for_batch(self, context: BatchContext, resting: Resting) -> BatchMemory:
        """Return the memory that is available to a batch."""
        # The batch is held twice: as it was given, and as microbatches.
        on_device = (tensor for tensor in tensors_in(context.batch) if tensor.device == self._model.device)
        batch_bytes = 2 * sum(map(bytes_of, on_device))
        allowed: float
        if (plan := self._given_plan) is not None:
            allowed = plan.budget_bytes - plan.resting_bytes - plan.profile.batch_bytes - SMALL_BYTES
        elif self._budget is not None and self._budget.bytes is not None:
            allowed = self._budget.bytes - resting.total - batch_bytes - SMALL_BYTES
        else:
            allowed = math.inf
        return BatchMemory(resting, batch_bytes, allowed)

    def allowed(self, profile: Profile, memory: BatchMemory) -> float:
        """Return the bytes for activations. A budget that is a ratio is resolved with the microbatches' profile."""
        if self._budget is None:
            return memory.room
        one_wave = one_wave_bytes(profile)
        return self._budget.step_bytes(one_wave=one_wave, resting=memory.resting.total) - (one_wave - profile.peak)

    def state_dict(self) -> dict[str, Any]:
        """Return the budget, and what the last batch was allowed to hold."""
        return {"bytes": self._budget and self._budget.bytes, "used": self.last_bytes}

    def resume(self, state: dict[str, Any]) -> bool:
        """Restore the result of `state_dict`, or return False if it was saved under a different budget.

        An automatic budget adopts the saved number of bytes if that still fits.
        """
        budget, saved_bytes = self._budget, state["bytes"]
        may_grow_to = _SAVED_BUDGET_EXCESS * (budget.bytes or 0) if budget and budget.is_auto else 0
        if budget and saved_bytes and saved_bytes <= may_grow_to:
            self._budget = replace(budget, bytes=saved_bytes)
            logger.info("budget='auto' continues with the saved %s", at_least(saved_bytes))
        if saved_bytes != (self._budget and self._budget.bytes):
            return False
        self.last_bytes = state["used"]
        return True
