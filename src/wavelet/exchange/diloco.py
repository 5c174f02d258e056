"""DiLoCo: an outer optimizer steps with what a whole period has changed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from wavelet.exchange.channel import Channel
from wavelet.exchange.choice import Training, check_momentum, check_number, check_whole
from wavelet.exchange.exchange import Exchange
from wavelet.exchange.strategy import LocalSGD, Trajectory
from wavelet.exchange.streaming import Streaming, check_streams


@dataclass(frozen=True, eq=False, kw_only=True)
class DiLoCo(LocalSGD):
    """Local steps from θ; then SGD with Nesterov momentum on Δ = θ − w̄: m ← βm + Δ, θ ← θ − α(Δ + βm).

    Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023: AdamW as the ranks' own
    optimizer, and periods of 30 to 500 updates. With α = 1 and β = 0 it is local SGD. A rank keeps θ and m, twice the
    weights of each replica.

    With ``stream`` each update exchanges some of the layers while it computes, and each layer has its turn once a
    period, as in Streaming DiLoCo (Douillard et al., 2025), so that nobody waits for the link. Weights leave before a
    batch and their mean is there before its update, so nothing is learned meanwhile that would have to be mixed in. The
    other arguments are those of `LocalSGD`.

    Args:
        outer_lr: α.
        outer_momentum: β, from 0 to below 1.
        stream: exchange layers in turn, beside the computing.

    Raises:
        ValueError: an argument makes no sense.
    """

    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    stream: bool = False

    def __post_init__(self) -> None:
        check_number("outer_lr", self.outer_lr, "a number above 0")
        check_momentum("outer_momentum", self.outer_momentum)
        if self.stream:
            check_whole("period", self.period)  # a function would change which layers go when
        super().__post_init__()

    def check(self, training: Training) -> None:
        super().check(training)
        if self.stream:
            check_streams("DiLoCo(stream=True)", self.period, training)

    def make(self, channel: Channel) -> Exchange:
        return Streaming(channel, self, measures=False, fills=False) if self.stream else super().make(channel)

    @property
    def keeps(self) -> Mapping[str, bool]:
        return {"start": True, "momentum": False}

    def merge(self, me: Trajectory, mean: list[Tensor]) -> None:
        start, momentum = me.keep("start"), me.keep("momentum")
        torch._foreach_sub_(mean, start)  # −Δ
        torch._foreach_mul_(momentum, self.outer_momentum)
        torch._foreach_add_(momentum, mean)
        torch._foreach_add_(start, mean, alpha=self.outer_lr)
        torch._foreach_add_(start, momentum, alpha=self.outer_lr * self.outer_momentum)
        torch._foreach_copy_(me.weights, start)
