"""The ``predicted`` rule: one update per batch, with some gradients taken at predicted weights so that no wave waits.

The rule of ACCO (Nabli et al., "Accumulate while you communicate", NeurIPS 2025), with waves in the place of
communication. A round has the weights θ and the optimizer state s. Each wave but the last goes on with a prediction of
the next weights: one step from θ and a copy of s, with the mean gradient of the round so far. The last wave makes the
real step, with the mean of the whole round.
"""

import math
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from wavelet.devices.gradients import Gradients, add_, copy_all, take_gradients
from wavelet.exchange import Share
from wavelet.optimizers.hyper_parameters import HyperParameters
from wavelet.optimizers.optimizer_copy import OptimizerCopy, stand_in
from wavelet.waves.rules.rule import UpdateRule


class Predicted(UpdateRule):
    """The last wave holds the weights and their optimizer; the others hold predictions, made by a second optimizer.

    A round is ``accumulate`` batches, with equally many parts per wave. Their gradients are summed in order. A part's
    ``position`` is its index in the round, and its ``share`` is its weight in the round's mean gradient.
    """

    name = "predicted"
    whole_rounds = True

    def _make_optimizers(self, user_parameters: list[nn.Parameter], optimizer: Optimizer) -> list[OptimizerCopy]:
        self._total: Gradients = [None] * len(user_parameters)
        self._share = Share(0.0)
        self.newest = self.num_waves - 1
        self._ever_trained = [False] * len(user_parameters)
        self._predictor = None
        if self.num_waves > 1:
            own = [stand_in(parameter) for parameter in self.weights[0]]
            self._predictor = OptimizerCopy(optimizer, user_parameters, own, predicts=True)
        return [OptimizerCopy(optimizer, user_parameters, self.weights[self.newest])]

    @property
    def round_size(self) -> int:
        return -(-self.settings.accumulate // self.num_waves) * self.num_waves

    def num_parts(self, position: int) -> int:
        # Only the last batch of a round is divided, and into no more parts than are missing.
        batches = self.settings.accumulate
        return self.round_size - batches + 1 if position == batches - 1 else 1

    def steps_after(self, position: int) -> bool:
        return position == self.round_size - 1

    def num_contributed(self, position: int) -> int:
        return position + 1

    def num_accumulated(self, wave: int) -> int:
        return sum(self._num_accumulated)

    def pending(self) -> list[int]:
        return [self.num_waves - 1] if any(self._num_accumulated) else []

    def inverse_scale(self, wave: int) -> float:
        """Each part's gradients were already unscaled by its own scale."""
        return 1.0

    def _unscale(self, gradients: Gradients, wave: int) -> None:
        if self.loss_scale is not None:
            self.loss_scale.unscale_(gradients, wave)

    def turn(self, wave: int, hyper_parameters: HyperParameters, share: Share, *, updates: bool) -> None:
        gradients = take_gradients(self.weights[wave])
        self._unscale(gradients, wave)
        add_(self._total, gradients)
        self._device.retire([gradient for gradient in gradients if gradient is not None])
        self._share = self.share_with(share)
        super().turn(wave, hyper_parameters, share, updates=updates)

    def fold(self, wave: int, indexes: Sequence[int]) -> Gradients:
        """Take the round's unscaled gradient sums, including those of ``wave``, for the parameters at ``indexes``."""
        gradients = super().fold(wave, indexes)
        self._unscale(gradients, wave)
        sums = [self._total[index] for index in indexes]
        self._device.retire([total for total in sums if total is not None], turns=self.num_waves)
        add_(sums, gradients)
        for index in indexes:
            self._total[index] = None
        return sums

    def share_with(self, share: Share) -> Share:
        return Share(self._share.size + share.size, share.unit)

    def kept(self) -> dict[str, Any]:
        own = {"total": list(self._total), "share": list(self._share), "ever_trained": list(self._ever_trained)}
        return {**super().kept(), **own}

    def load_kept(self, kept: dict[str, Any]) -> None:
        super().load_kept(kept)
        self._total, self._share = list(kept["total"]), Share(*kept["share"])
        self._ever_trained = list(kept["ever_trained"])
        if any(self._total[index] is not None for index in self.shared):  # frozen, but with a gradient still to apply
            self.separate()

    def _take(self, wave: int) -> tuple[Gradients, Share]:
        total, share = self._total, self._share
        self._device.retire([gradient for gradient in total if gradient is not None], turns=self.num_waves - 1)
        self._total, self._share, self._num_accumulated = [None] * len(total), Share(0.0), [0] * self.num_waves
        return total, share

    @property
    def predicting(self) -> Collection[int]:
        return range(self.num_waves - 1)

    def exchanges(self, wave: int) -> bool:
        # With local updates, a wave predicts the next weights of its own rank.
        return wave == self.newest or self.exchange.alike

    def next_update(self, position: int) -> int:
        return super().next_update(position) if self.exchange.alike else self.newest

    def adopt_optimizer(self, optimizer: Optimizer) -> None:
        super().adopt_optimizer(optimizer)
        if self._predictor is not None:
            self._predictor.adopt(optimizer)

    def regroup(self, optimizer: Optimizer) -> None:
        super().regroup(optimizer)
        if self._predictor is not None:
            self._predictor.regroup(optimizer)

    def update(self, wave: int, hyper_parameters: HyperParameters) -> None:
        if wave == self.newest:
            super().update(wave, hyper_parameters)
        else:
            self._predict(wave, hyper_parameters)

    def _update(self, wave: int, gradients: Gradients | None, hyper_parameters: HyperParameters) -> None:
        self._note_trained(wave, gradients)
        if gradients is not None:
            self.optimizers[0].step(gradients, hyper_parameters, self._largest_norm(hyper_parameters))

    @torch.no_grad()
    def _predict(self, wave: int, hyper_parameters: HyperParameters) -> None:
        """Give ``wave`` a prediction of the next weights, from the round's gradients so far."""
        assert self._predictor is not None
        total, divisor = self._total, self._share.size
        if self.exchanges(wave):
            total, divisor = self.exchange.finish(wave, total, self._share)
            if (numbers := self.exchange.numbers(wave)) is not None:
                hyper_parameters = self._numbers.replaced(hyper_parameters, numbers)
        # The real update still needs the sum.
        if total is self._total and not (divisor == 1 and self._predictor.only_reads()):
            total = [None if gradient is None else gradient.clone() for gradient in total]
        gradients = self._mean(total, divisor)
        self._note_trained(wave, gradients)
        target, newest = self.weights[wave], self.weights[self.newest]
        pairs = [(p, q) for p, q, ever in zip(target, newest, self._ever_trained, strict=True) if ever]
        copy_all([p for p, _ in pairs], [q for _, q in pairs])
        if gradients is not None:
            self._predictor.move_to(target)
            for optimizer in (self._predictor, *self.optimizers):  # both are read on each stream that predicts
                self._device.share(optimizer.replaceable())
            self._predictor.copy_state(self.optimizers[0])
            self._predictor.use_fused_kernel(gradients)
            norm = self._largest_norm(hyper_parameters)
            norm = None if norm == math.inf else norm
            self._predictor.step(gradients, hyper_parameters, norm, keeps=total is self._total)
        if self.loss_scale is not None:
            self.loss_scale.follow(wave)

    def _note_trained(self, wave: int, gradients: Gradients | None) -> None:
        """Record which weights may have changed. The others are equal in all waves, and need not be copied."""
        writes = self.after_update is not None
        # These include weights that were frozen after their backward.
        given = [gradient is not None for gradient in gradients or [None] * len(self._ever_trained)]
        trained = [parameter.requires_grad for parameter in self.weights[wave]]  # perhaps used only by another rank
        self._ever_trained = [writes or any(flags) for flags in zip(self._ever_trained, given, trained, strict=True)]
