"""The sum of losses that the Trainer keeps for its log, in which it replaces a batch that is not finite."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor


class LoggedLoss:
    """Follows that sum, so that one step can report several batches as the Trainer would have counted each."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._sum: Tensor | float = 0.0
        self._logged_at = None

    def increase_by(self, losses: Iterable[Tensor]) -> Tensor:
        """Return what the losses of the next batches add to the sum."""
        trainer = self._trainer
        if trainer._globalstep_last_logged != self._logged_at:
            self._sum, self._logged_at = 0.0, trainer._globalstep_last_logged
        num_updates = 1 + trainer.state.global_step - trainer._globalstep_last_logged
        increase: Any = 0.0
        for loss in losses:
            average = (self._sum + increase) / num_updates
            is_replaced = trainer.args.logging_nan_inf_filter
            increase = increase + (torch.where(loss.isfinite(), loss, average) if is_replaced else loss)
        return torch.as_tensor(increase)

    def add(self, loss: Tensor) -> None:
        """Note what a training step has returned."""
        increase = self.increase_by([loss.detach()])
        self._sum = self._sum + increase
