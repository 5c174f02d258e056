"""Implements blockwise model-update filtering (BMUF), which applies momentum to each period's mean weight change."""

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.exchange.algorithms.strategy import LocalSGD, Trajectory
from wavelet.exchange.choice import check_number


@dataclass(frozen=True, eq=False, kw_only=True)
class BMUF(LocalSGD):
    """Blockwise model-update filtering, which applies momentum to the change of each period.

    With s the weights at the start of a period and w̄ the ranks' mean at its end, G = w̄ − s, Δ ← mΔ + ζG and W ← W +
    Δ. Each rank stores two more copies of the weights, or three with ``nesterov``.

    See Chen, Huo, "Scalable Training of Deep Learning Machines by Incremental Block Training with Intra-Block Parallel
    Optimization and Blockwise Model-Update Filtering", ICASSP 2016. With m = 0 and ζ = 1 this is local SGD. With a
    constant learning rate it is SlowMo (Wang, Tantia, Ballas, Rabbat, ICLR 2020), with slow momentum m and slow
    learning rate ζ. The other arguments are those of `LocalSGD`.

    Args:
        block_momentum: The momentum m, in [0, 1), or None for 1 − 1/N with N ranks.
        block_scale: ζ, the block learning rate.
        nesterov: Whether a period starts from s = W + mΔ instead of W. A flush always leaves W.

    Raises:
        ValueError: An argument is invalid.
    """

    block_momentum: float | None = None
    block_scale: float = 1.0
    nesterov: bool = False

    def __post_init__(self) -> None:
        if self.block_momentum is not None and self.block_momentum != 0:
            check_number("block_momentum", self.block_momentum, "a number from 0 to below 1, or None", most=1)
        check_number("block_scale", self.block_scale, "a number above 0")
        super().__post_init__()

    @property
    def keeps(self) -> Mapping[str, bool]:
        # These are W, Δ and s. W and s start as copies of the weights, and Δ starts as zeros.
        return {"model": True, "change": False} | ({"start": True} if self.nesterov else {})

    def merge(self, me: Trajectory, mean: list[Tensor]) -> None:
        """At the end of a period, update Δ and W from ``mean``, which is w̄, and set this rank's weights to s."""
        momentum = 1 - 1 / me.size if self.block_momentum is None else self.block_momentum
        model, change = me.keep("model"), me.keep("change")
        start = me.keep("start") if self.nesterov else model
        foreach.sub_(mean, start)  # G
        foreach.mul_(change, momentum)
        foreach.add_(change, mean, alpha=self.block_scale)
        foreach.add_(model, change)
        if self.nesterov:
            foreach.copy_(start, model)
            foreach.add_(start, change, alpha=momentum)
        foreach.copy_(me.weights, start)

    def close(self, me: Trajectory, mean: list[Tensor] | None) -> None:
        """At a flush, merge the unfinished period, and set this rank's weights to W."""
        super().close(me, mean)
        if self.nesterov:
            foreach.copy_(me.weights, me.keep("model"))
            foreach.copy_(me.keep("start"), me.keep("model"))
