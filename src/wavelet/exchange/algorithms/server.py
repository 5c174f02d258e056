"""Implements an asynchronous parameter server on rank 0, to which every rank sends its weight changes."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.exchange.algorithms.strategy import Strategy, Trajectory
from wavelet.exchange.choice import check_number


@dataclass(frozen=True, eq=False, kw_only=True)
class ParameterServer(Strategy):
    """Asynchronous training with a parameter server on rank 0, which holds the weights x̃.

    After each period a rank sends the change from its starting weights s to its current weights x. The server applies
    x̃ ← x̃ + α·(x − s) and replies with x̃. The rank keeps training meanwhile and adds that progress to the reply, so
    results depend on timing. This is Downpour SGD (Dean et al., "Large Scale Distributed Deep Networks", NeurIPS 2012),
    or ASGD, with any optimizer.

    Rank 0 also trains, and replies between its updates. A flush sets all ranks to x̃. Each rank stores two more copies
    of the weights. The other arguments are those of `Strategy`, except ``compress``.

    Args:
        moving_rate: α, or None for 1/N with N ranks. With 1, as in Downpour SGD, the changes add up, which acts like N
            times the learning rate.

    Raises:
        ValueError: An argument is invalid.
    """

    moving_rate: float | None = None

    unites: ClassVar[bool] = False
    asynchronous: ClassVar[bool] = True
    centre: ClassVar[str] = "centre"

    def __post_init__(self) -> None:
        if self.moving_rate is not None:
            check_number("moving_rate", self.moving_rate, "a number above 0, or None")
        super().__post_init__()

    @property
    def keeps(self) -> Mapping[str, bool]:
        return {"start": True, "centre": True}

    def letters(self, me: Trajectory) -> Iterable[tuple[int, Sequence[Tensor]]]:
        """Return the message that ends a period: this rank's change x − s, addressed to rank 0."""
        start = me.keep("start")
        change = foreach.sub(me.weights, start)
        foreach.copy_(start, me.weights)
        return [(0, change)]

    def arrived(self, me: Trajectory, sender: int | None, letter: list[Tensor]) -> Sequence[Tensor] | None:
        """On the server, apply the change in ``letter`` and reply with x̃.

        If ``sender`` is None, ``letter`` is that reply, from which this rank continues.
        """
        if sender is not None:
            centre = me.keep("centre")
            foreach.add_(centre, letter, alpha=self.moving_rate or 1 / me.size)
            return centre
        start = me.keep("start")
        foreach.sub_(me.weights, start)  # the local progress since the change was sent
        foreach.add_(me.weights, letter)
        foreach.copy_(start, letter)
        return None
