"""The step of an optimizer that evaluates the loss by itself, such as L-BFGS."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from wavelet.devices.gradients import take_gradients
from wavelet.engine.synchronous.attempts.shares import Shares
from wavelet.engine.synchronous.model import Model
from wavelet.engine.synchronous.update import optimizer_step


class Closure:
    """What an optimizer calls for the loss and the clipped gradient of one batch. ``evaluate`` fills ``.grad``.

    Attributes:
        first: the first evaluation, with its gradient norm.
    """

    def __init__(
        self, evaluate: Callable[[], Shares], model: Model, optimizer: Optimizer, max_norm: float | None
    ) -> None:
        self._evaluate = evaluate
        self._model = model
        self._optimizer = optimizer
        self._max_norm = max_norm
        self.first: tuple[Shares, Tensor | None] | None = None

    def __call__(self) -> Any:
        """Replace the gradient, and return the loss."""
        take_gradients(self._model.parameters)
        shares = self._evaluate()
        norm = optimizer_step.clip(self._optimizer, self._max_norm)
        self.first = self.first or (shares, norm)
        return shares.loss()

    def update(self) -> tuple[Shares, Tensor | None]:
        """Step an optimizer that evaluates the loss only through this closure, and return the `first` evaluation."""
        try:
            self._optimizer.step(self)
        finally:
            take_gradients(self._model.parameters)
        assert self.first is not None
        return self.first
