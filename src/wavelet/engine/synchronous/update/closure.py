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


def update_with_closure(
    evaluate: Callable[[], Shares], model: Model, optimizer: Optimizer, max_norm: float | None
) -> tuple[Shares, Tensor | None]:
    """Step the optimizer, and return its first evaluation with the gradient norm. ``evaluate`` fills ``.grad``."""
    first: list[tuple[Shares, Tensor | None]] = []

    def closure() -> Any:
        take_gradients(model.parameters)
        shares = evaluate()
        norm = optimizer_step.clip(optimizer, max_norm)
        if not first:
            first.append((shares, norm))
        return shares.loss()

    try:
        optimizer.step(closure)
    finally:
        take_gradients(model.parameters)
    return first[0]
