"""Calls the methods of a user's `Strategy`, and checks that their results follow its contract."""

import operator
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from wavelet.exchange.algorithms.strategy import Strategy, Trajectory


def checked_peers(strategy: Strategy, me: Trajectory, period: int) -> Sequence[int] | None:
    """Return the ranks that this rank averages with, in ascending order, or None for all ranks.

    Args:
        me: This rank's state under the strategy.
        period: The index of the period at whose end the ranks average.

    Raises:
        ValueError: The result of `Strategy.peers` omits this rank, or is not symmetric: if rank A lists rank B, then
            B must list A.
    """
    peers = strategy.peers(me, period)
    if peers is None:
        return None
    rank, found = me.rank, sorted({*peers})
    others = [strategy.peers(Trajectory(peer, me.size), period) or () for peer in found if peer != rank]
    if rank not in found or not all(rank in theirs for theirs in others):
        raise ValueError(
            f"{type(strategy).__name__}.peers gives {found} for rank {rank} in period {period}: it must name the rank "
            "itself, and only ranks that name it too."
        )
    return found


def checked_merge(strategy: Strategy, me: Trajectory, mean: list[Tensor] | None, *, closes: bool) -> None:
    """Let the strategy update ``me.weights`` in place from the ranks' average. The caller turns autograd off.

    Args:
        me: This rank's state under the strategy.
        mean: The ranks' average of each weight, or of the state that `Strategy.mixes` names. It is None only at a
            flush, if no rank has trained since the ranks were last equal.
        closes: True at a flush, which calls `Strategy.close`. False at the end of a period, which calls
            `Strategy.merge`.

    Raises:
        ValueError: The method returned a value, or replaced tensors of ``me.weights`` instead of writing to them.
    """
    weights, function = list(me.weights), strategy.close if closes else strategy.merge
    given: Any = function(me, mean)  # type: ignore[arg-type]
    if given is not None or len(weights) != len(me.weights) or not all(map(operator.is_, weights, me.weights)):
        name = f"{type(strategy).__name__}.{function.__name__}"
        raise ValueError(f"{name} must write the tensors of me.weights in place, as by copy_(), and return None.")


def check_like_weights(method: str, tensors: Sequence[Tensor], weights: Sequence[Tensor]) -> None:
    """Raise a ValueError unless the tensors that ``method`` returned have the shapes and dtypes of the weights."""
    if [(tensor.shape, tensor.dtype) for tensor in tensors] != [(tensor.shape, tensor.dtype) for tensor in weights]:
        raise ValueError(f"{method} must give a tensor like each of me.weights, with the same shape and dtype.")
