"""``synchronous``: all parts of a round see the same weights; one step a round with their mean gradient.

Equals the plain loop that accumulates the round's parts and divides once, bitwise.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from wavelet.replicas.optimizer import OptimizerCopy, stand_in
from wavelet.replicas.rules.whole_rounds import WholeRounds
from wavelet.updates.gradients import Gradients
from wavelet.updates.hyper_parameters import HyperParameters


class Synchronous(WholeRounds):
    """The waves' parameters share one storage."""

    name = "synchronous"

    shares_weights = True

    def _make_optimizers(self, face: list[nn.Parameter], optimizer: Optimizer) -> list[OptimizerCopy]:
        super()._make_optimizers(face, optimizer)
        for wave in self.weights[1:]:
            for parameter, first in zip(wave, self.weights[0], strict=True):
                parameter.data = first.data
        own = [stand_in(parameter) for parameter in self.weights[0]]
        return [OptimizerCopy(optimizer, face, own)]

    def updates_after(self, position: int) -> bool:
        return self.steps_after(position)

    def next_update(self, position: int) -> int:
        return self.num_waves - 1

    def _waves_seeing_update_of(self, wave: int) -> Sequence[int]:
        return range(self.num_waves)

    def _update(self, wave: int, gradients: Gradients | None, hyper_parameters: HyperParameters) -> None:
        if gradients is not None:
            self.optimizers[0].move_to(self.weights[wave])
            self.optimizers[0].step(gradients, hyper_parameters, self._largest_norm(hyper_parameters))
