"""Implements DiLoCo, in which an outer optimizer takes one step on each period's mean weight change."""

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.exchange.algorithms.strategy import LocalSGD, Trajectory, check_streams
from wavelet.exchange.choice import Training, check_momentum, check_number, check_whole


@dataclass(frozen=True, eq=False, kw_only=True)
class DiLoCo(LocalSGD):
    """Local steps from θ, then an outer Nesterov step on Δ = θ − w̄: m ← βm + Δ, θ ← θ − α(Δ + βm).

    Here w̄ is the mean of the ranks' weights. Douillard et al., "DiLoCo: Distributed Low-Communication Training of
    Language Models", 2023, use AdamW as the inner optimizer and periods of 30 to 500 updates. With α = 1 and β = 0 this
    is local SGD. Each rank stores θ and m, two more copies of the weights.

    With ``stream``, each update synchronizes some layers while it computes, and every layer once per period, as in
    Streaming DiLoCo (Douillard et al., 2025). Weights are sent before a batch and their mean arrives before its update,
    so no local progress has to be merged in. The other arguments are those of `LocalSGD`.

    Args:
        outer_lr: α, the outer learning rate.
        outer_momentum: β, in [0, 1).
        stream: Whether to spread the layers over the period and overlap their transfer with computation.

    Raises:
        ValueError: An argument is invalid.
    """

    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    stream: bool = False

    def __post_init__(self) -> None:
        check_number("outer_lr", self.outer_lr, "a number above 0")
        check_momentum("outer_momentum", self.outer_momentum)
        if self.stream:
            check_whole("period", self.period)  # a varying period would change the assignment of layers to updates
        super().__post_init__()

    def check(self, training: Training) -> None:
        super().check(training)
        if self.stream:
            check_streams("DiLoCo(stream=True)", self.period, training)

    @property
    def keeps(self) -> Mapping[str, bool]:
        # These are θ, which starts as a copy of the weights, and −m, which starts as zeros.
        return {"start": True, "momentum": False}

    def merge(self, me: Trajectory, mean: list[Tensor]) -> None:
        """Take the outer step: SGD with Nesterov momentum on the period's weight change."""
        start, momentum = me.keep("start"), me.keep("momentum")
        foreach.sub_(mean, start)  # −Δ
        foreach.mul_(momentum, self.outer_momentum)
        foreach.add_(momentum, mean)
        foreach.add_(start, mean, alpha=self.outer_lr)
        foreach.add_(start, momentum, alpha=self.outer_lr * self.outer_momentum)
        foreach.copy_(me.weights, start)
