"""Implements differentially private gossip, which clips each gradient and adds Gaussian noise to it."""

import os
from dataclasses import dataclass

import torch
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet._utils.text.warnings import ExchangeWarning, warn
from wavelet.exchange.algorithms.gossip import Gossip
from wavelet.exchange.algorithms.strategy import Trajectory
from wavelet.exchange.choice import Training, check_number, check_whole


@dataclass(frozen=True, eq=False, kw_only=True)
class PrivateGossip(Gossip):
    """Differentially private gossip, in which ranks step with g·min(1, C/‖g‖) + N(0, σ²C²).

    This follows A(DP)²SGD (Xu, Zhang, Wang, 2020). It clips the gradient of a whole batch and adds independent noise to
    every element, so it suits models with a few hundred weights. The noise cannot be seeded. The other arguments are
    those of `Gossip`, except ``compress``.

    Args:
        max_norm: C, the clipping norm. Infinity disables clipping and gives no privacy.
        noise: σ, the noise multiplier, or 0 for no noise.

    Raises:
        ValueError: An argument is invalid, or the setup would send information without noise.
    """

    max_norm: float
    noise: float

    def __post_init__(self) -> None:
        if self.noise != 0:
            check_number("noise", self.noise, "a number of at least 0")
        if self.noise or self.max_norm != float("inf"):
            check_number("max_norm", self.max_norm, "a number above 0, or infinity without noise")
        super().__post_init__()

    def check(self, training: Training) -> None:
        super().check(training)
        if any(buffer.is_floating_point() for buffer in training.model.buffers()):
            raise ValueError("buffers, such as BatchNorm's statistics, would be sent without noise: remove them.")
        if training.update == "predicted" and training.waves != 1:
            raise ValueError(
                "update='predicted' would predict weights from gradients without noise: use update='synchronous', or "
                "waves=1."
            )
        if training.loss_scaling and self.max_norm != float("inf"):
            warn(
                "PrivateGossip treats a gradient that overflows as zero, so the GradScaler never lowers its scale and "
                "training can stall: use bfloat16 or float32 without a scaler.",
                ExchangeWarning,
            )

    def gradient(self, me: Trajectory, gradients: list[Tensor]) -> None:
        if self.max_norm != float("inf"):
            # A gradient without a finite norm counts as zero. Raising or warning would reveal the record.
            norm = torch.stack(foreach.norm(gradients)).norm()
            for gradient in gradients:
                gradient.masked_fill_(~norm.isfinite(), 0)
            foreach.mul_(gradients, (self.max_norm / norm).nan_to_num(nan=0.0).clamp(max=1))
        for gradient in gradients if self.noise else ():
            real = torch.view_as_real(gradient) if gradient.is_complex() else gradient
            real.add_(_normal(real), alpha=self.noise * self.max_norm)

    def epsilon(self, passes: int, delta: float) -> float:
        """Return the ε of (ε, δ)-differential privacy for replacing one of this rank's samples.

        It assumes that each sample appears in one batch per epoch, and uses the Rényi accountant of Google's
        ``dp-accounting``.

        Args:
            passes: The number of epochs.
            delta: δ, which must be positive.

        Raises:
            ValueError: Clipping or noise is disabled, so there is no privacy.
        """
        check_whole("passes", passes)
        if self.max_norm == float("inf") or not self.noise:
            raise ValueError("without a finite max_norm and noise nothing is private, and there is no ε.")
        from dp_accounting import GaussianDpEvent, SelfComposedDpEvent
        from dp_accounting.rdp import RdpAccountant

        event = GaussianDpEvent(self.noise / 2)  # replacing a sample can reverse the gradient: the sensitivity is 2C
        return float(RdpAccountant().compose(SelfComposedDpEvent(event, passes)).get_epsilon(delta))


def _normal(like: Tensor) -> Tensor:
    """Return standard normal noise from the operating system's entropy, since torch's generator has only 2³² seeds."""
    drawn = torch.frombuffer(bytearray(os.urandom(8 * like.numel() or 8)), dtype=torch.int64)[: like.numel()]
    uniform = ((drawn & 2**53 - 1).double() + 0.5) / 2**53
    normal: Tensor = torch.special.ndtri(uniform).view(like.shape).to(like)
    return normal
