"""Keeps a copy of the weights that have had the best validation so far."""

import math
from typing import Any

import torch
from torch import Tensor, nn

from wavelet.jobs.metrics import Metrics


class BestEpoch:
    """The trained weights and the buffers with the highest accuracy, and among equals with the lowest loss.

    Attributes:
        step: The number of batches after which they were copied, or None before the first copy.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.step: int | None = None
        self._merit: list[float] = []
        self._copies: dict[str, Tensor] = {}

    def beats(self, metrics: Metrics) -> bool:
        """Return whether the copy is better than weights with these metrics."""
        return self._merit > _merit_of(metrics)

    def offer(self, step: int, metrics: Metrics) -> None:
        """Copy the model's current weights, unless the earlier copy is better.

        ``step`` is the number of batches trained so far, and ``metrics`` is the validation of the current weights.
        """
        if not self.beats(metrics):
            self.step, self._merit = step, _merit_of(metrics)
            self._copies = {name: tensor.detach().to("cpu", copy=True) for name, tensor in self._changing().items()}

    @torch.no_grad()
    def restore(self) -> None:
        """Write the copy into the model."""
        self._model.load_state_dict(self._copies, strict=False)

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint stores."""
        return {"step": self.step, "merit": self._merit, "copies": self._copies}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a checkpoint."""
        self.step, self._merit, self._copies = state["step"], list(state["merit"]), state["copies"]

    def _changing(self) -> dict[str, Tensor]:
        """Return the model's tensors without the frozen weights, which under LoRA are nearly all."""
        return {
            name: tensor
            for name, tensor in self._model.state_dict(keep_vars=True).items()
            if isinstance(tensor, Tensor) and (tensor.requires_grad or not isinstance(tensor, nn.Parameter))
        }


def _merit_of(metrics: Metrics) -> list[float]:
    """Return a list that compares higher for a better model. A model that has diverged gets the lowest."""
    return [metrics.accuracy or 0.0, -metrics.loss] if math.isfinite(metrics.loss) else []
