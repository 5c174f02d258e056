"""The ``delayed`` rule: SGD with stale gradients, where a gradient from K−1 updates ago updates the newest weights.

With K waves this equals serial SGD with delay d = K−1, bitwise. The delay lowers the largest stable learning rate η. On
the quadratic loss ½λx², SGD converges if and only if ηλ < 2·sin(π/(2(2d+1))). That limit is 2, 1, 0.618 and 0.445 for K
= 1, 2, 3 and 4 (Yu, Chen, Poor 2024, discrete form).
"""

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from wavelet._utils._torch import foreach
from wavelet.devices.gradients import Gradients, of_trained
from wavelet.optimizers.hyper_parameters import HyperParameters
from wavelet.optimizers.optimizer_copy import OptimizerCopy, stand_in
from wavelet.waves.rules.rule import UpdateRule


class Delayed(UpdateRule):
    """Keeps one copy of the weights per wave, and a single optimizer that moves to the copy that it updates next.

    ``weights[wave]`` lists a wave's parameters, and ``newest`` is the wave that has updated last. An update copies the
    newest weights into its own wave, and steps them there.
    """

    name = "delayed"

    def _make_optimizers(self, user_parameters: list[nn.Parameter], optimizer: Optimizer) -> list[OptimizerCopy]:
        """Make the one optimizer. It holds placeholder parameters, which ``move_to`` points at any wave's weights."""
        self._ever_trained = [False] * len(user_parameters)
        own = [stand_in(parameter) for parameter in self.weights[0]]
        return [OptimizerCopy(optimizer, user_parameters, own)]

    def kept(self) -> dict[str, Any]:
        return {**super().kept(), "ever_trained": list(self._ever_trained)}

    def load_kept(self, kept: dict[str, Any]) -> None:
        super().load_kept(kept)
        self._ever_trained = list(kept["ever_trained"])

    @torch.no_grad()
    def _update(self, wave: int, gradients: Gradients | None, hyper_parameters: HyperParameters) -> None:
        target, newest = self.weights[wave], self.weights[self.newest]
        # A weight that was never trained, nor written by `after_update`, is equal in all waves and needs no copy.
        writes = self.after_update is not None
        trained = zip(self._ever_trained, target, strict=True)
        self._ever_trained = [ever or writes or p.requires_grad for ever, p in trained]
        if wave != self.newest:
            pairs = [(p, q) for p, q, ever in zip(target, newest, self._ever_trained, strict=True) if ever]
            foreach.copy_([p for p, _ in pairs], [q for _, q in pairs])
        if gradients is not None:
            optimizer = self.optimizers[0]
            optimizer.move_to(target)
            optimizer.step(of_trained(target, gradients), hyper_parameters, self._largest_norm(hyper_parameters))
        self.newest = wave
