"""Implements CELGC, a local SGD in which each rank clips its steps by its own gradient norm."""

from dataclasses import dataclass

from wavelet.exchange.algorithms.strategy import LocalSGD
from wavelet.exchange.choice import Training, check_number


@dataclass(frozen=True, eq=False, kw_only=True)
class CELGC(LocalSGD):
    """Local SGD with clipped steps −min(η, γ/‖g‖)·g, for the learning rate η and the rank's own gradient g.

    Liu, Zhuang, Lei, Liao, "A Communication-Efficient Distributed Gradient Clipping Algorithm for Training Deep Neural
    Networks", NeurIPS 2022, use 8 workers and period 2, with γ = 1.0 and η = 0.1 for a ResNet-32, and γ = 7.5 and η =
    30 for an LSTM. Here all ranks take part in each average. The other arguments are those of `LocalSGD`.

    Args:
        max_norm: γ, the limit on the learning rate times the gradient norm. Infinity gives local SGD.

    Raises:
        ValueError: An argument is invalid, or the optimizer is not plain SGD.
    """

    max_norm: float

    def __post_init__(self) -> None:
        if self.max_norm != float("inf"):
            check_number("max_norm", self.max_norm, "a number above 0, or infinity")
        super().__post_init__()

    @property
    def max_step_norm(self) -> float | None:
        return None if self.max_norm == float("inf") else self.max_norm

    def check(self, training: Training) -> None:
        super().check(training)
        training.check_plain_sgd("CELGC bounds steps of plain SGD")
        if training.clip_grad_norm is not None:
            raise ValueError(
                "CELGC already clips gradients, at max_norm / learning rate: leave clip_grad_norm out, or use "
                "LocalSGD with it."
            )
