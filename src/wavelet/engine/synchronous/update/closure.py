"""The closure through which an optimizer such as L-BFGS evaluates the loss."""

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from wavelet.devices.gradients import take_gradients
from wavelet.engine.runner.model import Model
from wavelet.engine.runner.shares import Shares
from wavelet.optimizers.optimizer_step import clip


class Closure:
    """The closure for ``optimizer.step``. It calls ``evaluate`` to fill ``.grad``, clips, and returns the loss.

    Attributes:
        first: The result of the first evaluation and its gradient norm, or None before the first call.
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
        norm = clip(self._optimizer, self._max_norm)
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
