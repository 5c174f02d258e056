"""The batches that ``engine.step`` has accumulated for the next update."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn

from wavelet.devices.shards import local, spread
from wavelet.exchange import Share


@dataclass
class Accumulated:
    """Between two calls the sum is kept here and not in ``.grad``, so a ``zero_grad()`` in the loop cannot lose it.

    Args:
        count: the number of batches.
        unit: the weight of the first. Batches are weighted relative to it, so equal ones are not scaled at all.
        size: the weight of all, in units.
        gradients: their weighted sum, by the id of the parameter.
        trained: the ids of the parameters that any of them could train.
    """

    count: int = 0
    unit: float = 0.0
    size: float = 0.0
    gradients: dict[int, Tensor | None] = field(default_factory=dict)
    trained: set[int] = field(default_factory=set)

    def relative(self, weight: float | None) -> float:
        """Return how much a batch of this weight counts, in units; None counts like the first."""
        if weight is None:
            return 1.0
        unit = self.unit or weight or 1.0  # the first batch that has any weight sets the unit
        return weight / unit

    def share(self, weight: float | None = 0.0) -> Share:
        """Return how much all batches count, together with one more of this weight."""
        unit = self.unit or weight or 1.0
        return Share(self.size + self.relative(weight), unit)

    def add(self, weight: float | None) -> None:
        """Count a batch."""
        self.size = self.size + self.relative(weight)
        self.count += 1
        if not self.unit:
            self.unit = weight or 0.0

    def pattern(self, parameters: Sequence[nn.Parameter]) -> list[bool]:
        """Return which parameters the update may have gradients for."""
        return [parameter.requires_grad or id(parameter) in self.trained for parameter in parameters]

    def give(self, parameters: Sequence[nn.Parameter]) -> None:
        """Move the sum into ``.grad``."""
        for parameter in parameters:
            parameter.grad = self.gradients.pop(id(parameter), None)

    def take(self, parameters: Sequence[nn.Parameter]) -> None:
        """Move the sum out of ``.grad``; without any batches, clear it."""
        if self.count:
            self.gradients = {id(parameter): parameter.grad for parameter in parameters}
            self.trained.update(id(parameter) for parameter in parameters if parameter.requires_grad)
        for parameter in parameters:
            parameter.grad = None

    def state_dict(self, parameters: Sequence[nn.Parameter]) -> dict[str, Any]:
        """Return the entries of the engine's state, in the form that all rules share."""
        gradients = [self.gradients.get(id(parameter)) for parameter in parameters]
        total = [None if gradient is None else local(gradient) for gradient in gradients]
        return {
            "position": self.count,
            "unit": self.unit,
            "trained": [id(parameter) in self.trained for parameter in parameters],
            "kept": {"gradients": [], "num_folded": [self.count], "total": total, "share": list(self.share())},
        }

    @classmethod
    def from_state(cls, state: dict[str, Any], parameters: Sequence[nn.Parameter]) -> Accumulated:
        """Restore what `state_dict` returned."""
        if not state["position"]:
            return cls()
        kept = state["kept"]
        gradients = {
            id(parameter): None if saved is None else spread(saved, parameter)
            for parameter, saved in zip(parameters, kept["total"], strict=True)
        }
        trained_flags = state.get("trained", ())  # a state may lack them
        trained = {
            id(parameter) for parameter, was_trained in zip(parameters, trained_flags, strict=False) if was_trained
        }
        return cls(
            count=state["position"], unit=state["unit"], size=kept["share"][0], gradients=gradients, trained=trained
        )
