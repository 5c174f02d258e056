"""Implements asynchronous SGD in which a rank accepts a peer's weights only if its own step moved toward them."""

import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.exchange.algorithms.strategy import Strategy, Trajectory
from wavelet.exchange.choice import check_whole


@dataclass(frozen=True, eq=False)
class ParzenSGD(Strategy):
    """Asynchronous SGD in which each rank sends its weights v to a random peer after each period.

    The peer updates its weights by x ← x − ½η(x − v), with the learning rate η, but only if x has moved closer to v
    since the peer last sent it. See Keuper, Pfreundt, "Asynchronous Parallel Stochastic Gradient Descent", MLHPC 2015.

    No rank waits, so results depend on timing. A flush averages all ranks. Each rank stores one more copy of the
    weights.

    Args:
        period: The number of local updates per period, or a function, as in `Strategy`.
        seed: The seed for choosing peers.
        group: The ranks, as in `AllReduce`.
        timeout: The timeout in seconds, as in `AllReduce`.

    Raises:
        ValueError: An argument is invalid.
    """

    seed: int = 0

    unites: ClassVar[bool] = False
    asynchronous: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_whole("seed", self.seed, least=0)
        super().__post_init__()

    @property
    def keeps(self) -> Mapping[str, bool]:
        return {"before": True}

    def letters(self, me: Trajectory) -> Iterable[tuple[int, Sequence[Tensor]]]:
        """At the end of a period, remember this rank's weights as "before", and address them to a random peer."""
        foreach.copy_(me.keep("before"), me.weights)
        others = [rank for rank in range(me.size) if rank != me.rank]
        return [(random.Random(f"{self.seed} {me.rank} {me.period}").choice(others), me.weights)]

    def arrived(self, me: Trajectory, sender: int | None, letter: list[Tensor]) -> None:
        """Move this rank's weights toward ``letter``, a peer's weights v, if they have been approaching v.

        ``sender`` is the peer's rank, or None if the letter is a reply to this rank. A reply is ignored.
        """
        if sender is not None and _distance(me.weights, letter) < _distance(me.keep("before"), letter):
            foreach.lerp_(me.weights, letter, me.rate / 2)


def _distance(ones: list[Tensor], others: list[Tensor]) -> float:
    return float(torch.stack(foreach.norm(foreach.sub(ones, others))).norm())
