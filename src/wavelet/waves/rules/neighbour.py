"""The ``neighbour`` rule: each of K waves steps its own weights with the mean gradient of the last K batches.

This is the rule of the Wavelet paper (MLSys 2021), section on tick-tock data parallelism. With plain SGD, a constant
rate η and no weight decay this is Φₙ = Φₙ₋₁ − (η/K)·ḡₙ with batch n evaluated at Φₙ₋ₖ.
"""

from collections import deque
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch import foreach
from wavelet.devices.gradients import Gradients, mean_of_window, midpoints, of_trained
from wavelet.optimizers.hyper_parameters import HyperParameters
from wavelet.optimizers.optimizer_copy import OptimizerCopy
from wavelet.waves.rules.rule import UpdateRule


class Neighbour(UpdateRule):
    """Keeps one set of weights and one optimizer per wave. The gradient of a missing predecessor counts as zero.

    ``weights[wave]`` lists a wave's parameters, and ``newest`` is the wave that has updated last. Since the waves
    drift apart, a wave averages with its predecessor after every ``settings.resync`` of its own updates.
    """

    name = "neighbour"

    def _make_optimizers(self, user_parameters: list[nn.Parameter], optimizer: Optimizer) -> list[OptimizerCopy]:
        self._window: deque[Gradients] = deque()  # the gradients of the last K−1 updates, oldest first
        self._num_updates = [0] * self.num_waves
        return [OptimizerCopy(optimizer, user_parameters, own) for own in self.weights]

    def _update(self, wave: int, gradients: Gradients | None, hyper_parameters: HyperParameters) -> None:
        finite = gradients is not None
        self._window.append(gradients if gradients is not None else [None] * len(self.weights[wave]))
        if finite:
            mean = of_trained(self.weights[wave], self._mean_of_window())
        if len(self._window) == self.num_waves:
            self._device.retire([gradient for gradient in self._window.popleft() if gradient is not None])
        if finite:
            self.optimizers[wave].step(mean, hyper_parameters, self._largest_norm(hyper_parameters))
        self._num_updates[wave] += 1
        if self.settings.resync is not None and self._num_updates[wave] % self.settings.resync == 0:
            self._resync(wave)
        self.newest = wave

    def _mean_of_window(self) -> Gradients:
        if self._is_fused and len(self._window) == self.num_waves == 2:
            return midpoints(*self._window)
        return mean_of_window(list(self._window), self.num_waves)

    @torch.no_grad()
    def _resync(self, wave: int) -> None:
        """Average weights and optimizer states with the predecessor's, writing only this wave's."""
        mine, theirs = self.optimizers[wave], self.optimizers[wave - 1]
        written: list[Tensor] = [p for p in mine.own if p.requires_grad]
        read: list[Tensor] = [q for p, q in zip(mine.own, theirs.own, strict=True) if p.requires_grad]
        my_states, their_states = mine.optimizer.state, theirs.optimizer.state
        for parameter, other in zip(mine.own, theirs.own, strict=True):
            if parameter.requires_grad:
                state, others = my_states.get(parameter, {}), their_states.get(other, {})
                for name, value in state.items():
                    if _is_averaged(name, value, parameter) and isinstance(others.get(name), Tensor):
                        written.append(value)
                        read.append(others[name])
        foreach.add_(written, read)
        foreach.div_(written, 2)

    def join_waves(self) -> None:
        """Also clear the window, or a gradient that is already in the newest weights would count again."""
        super().join_waves()
        self._window.clear()
        for optimizer in self.optimizers:
            optimizer.follow(self.optimizers[self.newest])

    def kept(self) -> dict[str, Any]:
        return {**super().kept(), "window": list(self._window), "num_updates": list(self._num_updates)}

    def load_kept(self, kept: dict[str, Any]) -> None:
        super().load_kept(kept)
        self._window = deque(list(gradients) for gradients in kept["window"])
        self._num_updates = list(kept["num_updates"])


def _is_averaged(name: str, value: object, parameter: nn.Parameter) -> bool:
    """Return whether a resync averages this optimizer state: true for moments, false for scalars like Adam's step."""
    if not isinstance(value, Tensor) or not (value.is_floating_point() or value.is_complex()):
        return False
    return value.dim() > 0 or (parameter.dim() == 0 and name != "step")
