"""Gossip: each rank takes the mean with a few others, and what one has learned comes to all in time."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

from wavelet.exchange.channel import Channel
from wavelet.exchange.choice import Training, check_whole
from wavelet.exchange.exchange import Exchange
from wavelet.exchange.strategy import Strategy, Trajectory
from wavelet.exchange.streaming import Streaming, check_streams


@dataclass(frozen=True, eq=False)
class Gossip(Strategy):
    """Every period each rank takes the mean of its own weights and those of one or two others.

    In pairs it is gossiping SGD (Jin et al., "How to scale distributed deep learning?", 2016), over a ring AD-PSGD as
    Cui et al. have it ("Asynchronous Decentralized Distributed Training of Acoustic Models", 2021). There ranks meet
    whenever they are ready; here in one order, so that runs are reproducible. Ranks stay apart until a flush, which
    takes the mean of all.

    Args:
        period: H, in updates of a wave's own; or a function that gives H for period 0, 1, ….
        neighbours: ``"pair"``: one other rank, drawn anew each time; ``"ring"``: the rank before and the rank behind;
            ``"shuffled ring"``: as that, of a new order each time.
        stream: weights leave before a batch and their mean is there before its update: w ← w̄ − U(g(w)). With
            ``period=1`` alone.
        seed: of the draws.
        group: the ranks, as in `AllReduce`.
        timeout: in seconds, as in `AllReduce`; longer than the slowest rank's period.

    Raises:
        ValueError: an argument makes no sense.
    """

    neighbours: Literal["pair", "ring", "shuffled ring"] = "pair"
    stream: bool = False
    seed: int = 0

    unites: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if self.neighbours not in ("pair", "ring", "shuffled ring"):
            raise ValueError(f"neighbours={self.neighbours!r} is not known: use 'pair', 'ring' or 'shuffled ring'.")
        if self.stream and self.period != 1:
            raise ValueError(f"stream=True sends all weights beside each batch, so period={self.period} must be 1.")
        check_whole("seed", self.seed, least=0)
        super().__post_init__()

    def check(self, training: Training) -> None:
        if self.stream:
            check_streams("Gossip(stream=True)", self.period, training)

    def make(self, channel: Channel) -> Exchange:
        return Streaming(channel, self, measures=False, fills=False) if self.stream else super().make(channel)

    def peers(self, me: Trajectory, period: int) -> Sequence[int]:
        order = list(range(me.size))
        if self.neighbours != "ring":
            random.Random(f"{self.seed} {period}").shuffle(order)
        place = order.index(me.rank)
        if self.neighbours == "pair":  # of an odd number, one is alone
            return order[place - place % 2 :][:2]
        return [order[(place + step) % me.size] for step in (-1, 0, 1)]
