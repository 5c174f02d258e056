"""Implements gossip averaging, in which each rank averages its weights with a few peers after each period."""

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal

from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.exchange.algorithms.strategy import Strategy, Trajectory, check_streams
from wavelet.exchange.choice import Training, check_whole


@dataclass(frozen=True, eq=False)
class Gossip(Strategy):
    """After each period, average each rank's weights with those of one or two peers.

    With pairs this is gossiping SGD (Jin et al., "How to scale distributed deep learning?", 2016), and on a ring it is
    the AD-PSGD of Cui et al. ("Asynchronous Decentralized Distributed Training of Acoustic Models", 2021). The
    ranks' weights differ until a flush averages all of them.

    By default all ranks end each period together, which makes runs reproducible, but lets a straggler delay every rank.
    With ``asynchronous=True`` no rank waits, as in those papers. After each period, a rank with an even index then
    sends its weights x to one with an odd index, which has the weights y. That one applies y ← y + d with d = ½(x − y),
    and replies with d. The sender keeps training meanwhile, and applies x ← x − d when the reply arrives.

    Args:
        period: The number of local updates per period, or a function, as in `Strategy`.
        neighbours: ``"pair"`` draws a random peer each period, ``"ring"`` uses the previous and the next rank, and
            ``"shuffled ring"`` draws a new ring each period.
        stream: Whether to send the weights during each batch, for the update w ← w̄ − U(g(w)), where U is the local
            optimizer step. It requires ``period=1``.
        seed: The seed for choosing peers.
        asynchronous: Whether ranks exchange messages instead of waiting, so that results depend on timing. The peer is
            then an adjacent rank for ``"ring"``, and any rank with an odd index otherwise.
        group: The ranks, as in `AllReduce`.
        timeout: The timeout in seconds, as in `AllReduce`. It must exceed the slowest rank's period.

    Raises:
        ValueError: An argument is invalid.
    """

    neighbours: Literal["pair", "ring", "shuffled ring"] = "pair"
    stream: bool = False
    seed: int = 0
    asynchronous: bool = field(default=False, kw_only=True)  # type: ignore[misc]

    unites: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if self.neighbours not in ("pair", "ring", "shuffled ring"):
            raise ValueError(f"neighbours={self.neighbours!r} is not known: use 'pair', 'ring' or 'shuffled ring'.")
        if self.stream and self.period != 1:
            raise ValueError(f"stream=True sends all weights during every batch, so period={self.period} must be 1.")
        if self.stream and self.asynchronous:
            raise ValueError("stream=True waits for the peers in every update: leave out either it or asynchronous.")
        check_whole("seed", self.seed, least=0)
        super().__post_init__()

    def check(self, training: Training) -> None:
        if self.stream:
            check_streams("Gossip(stream=True)", self.period, training)

    def peers(self, me: Trajectory, period: int) -> Sequence[int]:
        """Return the ranks that this rank averages with in period number ``period``, including itself."""
        order = list(range(me.size))
        if self.neighbours != "ring":
            random.Random(f"{self.seed} {period}").shuffle(order)
        place = order.index(me.rank)
        if self.neighbours == "pair":  # with an odd number of ranks, the last has no partner
            return order[place - place % 2 :][:2]
        return [order[(place + step) % me.size] for step in (-1, 0, 1)]

    def letters(self, me: Trajectory) -> Iterable[tuple[int, Sequence[Tensor]]]:
        """Return the asynchronous messages that end a period, as (receiving rank, weights)."""
        # No rank both sends and replies. Two ranks that wrote to each other at once would each move by 2d, and so swap
        # their weights instead of averaging them.
        repliers = list(range(1, me.size, 2))
        if me.rank in repliers:
            return []
        if self.neighbours == "ring":
            repliers = [rank for rank in repliers if (rank - me.rank) % me.size in (1, me.size - 1)]
        return [(random.Random(f"{self.seed} {me.rank} {me.period}").choice(repliers), me.weights)]

    def arrived(self, me: Trajectory, sender: int | None, letter: list[Tensor]) -> Sequence[Tensor] | None:
        """Answer a peer's weights in ``letter`` with d. If ``sender`` is None, ``letter`` is the reply d to apply."""
        if sender is None:
            foreach.sub_(me.weights, letter)
            return None
        half_difference = foreach.sub(letter, me.weights)
        foreach.div_(half_difference, 2)
        foreach.add_(me.weights, half_difference)
        return half_difference
