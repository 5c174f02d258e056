"""The base class of the rules that sum the gradients of all waves for each update."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet.devices.gradients import Gradients, add_, take_gradients
from wavelet.engine.asynchronous.optimizer import OptimizerCopy
from wavelet.engine.asynchronous.rules.rule import UpdateRule
from wavelet.engine.optimizers.hyper_parameters import HyperParameters
from wavelet.exchange import Share


class WholeRounds(UpdateRule):
    """A round is ``accumulate`` batches, with equally many parts per wave. Their gradients are summed in order."""

    whole_rounds = True

    def _make_optimizers(self, user_parameters: list[nn.Parameter], optimizer: Optimizer) -> list[OptimizerCopy]:
        self._total: Gradients = [None] * len(user_parameters)
        self._share = Share(0.0)
        return []

    @property
    def round_size(self) -> int:
        return -(-self.settings.accumulate // self.num_waves) * self.num_waves

    def num_parts(self, position: int) -> int:
        # Only the last batch of a round is divided, and into no more parts than are missing.
        batches = self.settings.accumulate
        return self.round_size - batches + 1 if position == batches - 1 else 1

    def steps_after(self, position: int) -> bool:
        return position == self.round_size - 1

    def given_after(self, position: int) -> int:
        return position + 1

    def folded(self, wave: int) -> int:
        return sum(self._num_folded)

    def pending(self) -> list[int]:
        return [self.num_waves - 1] if any(self._num_folded) else []

    def unscale_(self, gradients: Sequence[Tensor | None], wave: int) -> None:
        """Do nothing, since each part's gradients were already unscaled by its own scale."""

    def inverse_scale(self, wave: int) -> float:
        return 1.0

    def turn(self, wave: int, hyper_parameters: HyperParameters, share: Share, *, updates: bool) -> None:
        gradients = take_gradients(self.weights[wave])
        super().unscale_(gradients, wave)
        add_(self._total, gradients)
        self._device.retire([gradient for gradient in gradients if gradient is not None])
        self._share = self.share_with(share)
        super().turn(wave, hyper_parameters, share, updates=updates)

    def fold(self, wave: int, indexes: Sequence[int]) -> Gradients:
        gradients = super().fold(wave, indexes)
        super().unscale_(gradients, wave)
        sums = [self._total[index] for index in indexes]
        self._device.retire([each for each in sums if each is not None], turns=self.num_waves)
        add_(sums, gradients)
        for index in indexes:
            self._total[index] = None
        return sums

    def share_with(self, share: Share) -> Share:
        return Share(self._share.size + share.size, share.unit)

    def kept(self) -> dict[str, Any]:
        return {**super().kept(), "total": list(self._total), "share": list(self._share)}

    def load_kept(self, kept: dict[str, Any]) -> None:
        super().load_kept(kept)
        self._total, self._share = list(kept["total"]), Share(*kept["share"])
        if any(self._total[index] is not None for index in self.shared):  # frozen since, and still to be moved
            self.separate()

    def _take(self, wave: int) -> tuple[Gradients, Share]:
        total, share = self._total, self._share
        self._device.retire([gradient for gradient in total if gradient is not None], turns=self.num_waves - 1)
        self._total, self._share, self._num_folded = [None] * len(total), Share(0.0), [0] * self.num_waves
        return total, share
