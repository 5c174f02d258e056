"""Implements SSD-SGD, in which every gradient updates the global weights, but ranks pull them only periodically.

The engine calls the methods as hooks, and passes this rank's state as ``me``. ``me.keep(name)`` returns the per-weight
tensors that `keeps` declares, and ``me.rate`` is the learning rate. ``me.period`` is the index of the current period,
whereas ``self.period`` is the length of a period.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.exchange.algorithms.strategy import Strategy, Trajectory
from wavelet.exchange.choice import Training, check_momentum, check_whole


@dataclass(frozen=True, eq=False, kw_only=True)
class SSDSGD(Strategy):
    """Update the global weights W with every gradient, but pull them only every ``period`` updates.

    The global update is m ← βm + ηḡ and W ← W − m, with the mean gradient ḡ and the learning rate η. Between pulls a
    rank steps by 4η(2g + ½ĝ). Here ĝ = (W₀ − W₁)/(4ηH), where W₀ and W₁ are W before and after the previous period of H
    updates. The factors 4, 2 and ½ are fixed hyperparameters of the local step.

    In Xu et al., "SSD-SGD: Communication Sparsification for Distributed Deep Learning Training", 2020, ranks push every
    gradient to a server that holds W. Since the global update is linear, each rank here applies it with its own
    gradient to its own m and W. The mean of those copies of W is the server's, so a pull is one all-reduce, and nothing
    is sent between pulls. A flush pulls W and begins a new period. Each rank stores four more copies of the weights.
    The other arguments are those of `Strategy`.

    Args:
        alike: The number of warm-up updates. Each of them pulls W, which equals SGD with momentum.
        momentum: β, in [0, 1).

    Raises:
        ValueError: An argument is invalid, or the optimizer is not plain SGD.
    """

    period: int = 5
    alike: int = 500
    momentum: float = 0.9

    # The ranks average their copies of W, the state "model", instead of their local weights. A flush does so too.
    mixes: ClassVar[str] = "model"
    mixes_at_flush: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_whole("period", self.period)
        check_whole("alike", self.alike, least=0)
        check_momentum("momentum", self.momentum)
        super().__post_init__()

    def check(self, training: Training) -> None:
        training.check_plain_sgd("SSDSGD makes steps of plain SGD")
        rates = {group["lr"] for group in training.optimizer.param_groups}
        if training.clip_grad_norm is not None or training.update == "delayed" or len(rates) > 1:
            raise ValueError(
                "SSDSGD needs one learning rate for all parameter groups, and supports neither clip_grad_norm nor "
                "update='delayed'."
            )

    @property
    def keeps(self) -> Mapping[str, bool]:
        # These are this rank's W and m, the last W that it pulled, and (W₀ − W₁)/H. The names are keys in saved states.
        # A state that maps to True starts as a copy of the weights, and the others start as zeros.
        return {"model": True, "change": False, "taken": True, "trend": False}

    def gradient(self, me: Trajectory, gradients: list[Tensor]) -> None:
        """Before each optimizer step, update this rank's m and W, and rewrite the gradients for the local step."""
        change = me.keep("change")
        foreach.mul_(change, self.momentum)
        foreach.add_(change, gradients, alpha=me.rate)
        foreach.sub_(me.keep("model"), change)
        # The optimizer multiplies by η, so it must get 4(2g + ½ĝ).
        foreach.mul_(gradients, 8)
        if me.rate:
            foreach.add_(gradients, me.keep("trend"), alpha=0.5 / me.rate)

    def _length(self, number: int) -> int:
        return 1 if number < self.alike else self.period

    def merge(self, me: Trajectory, mean: list[Tensor]) -> None:
        """At the end of a period, record how far W has moved and pull W, which is ``mean``."""
        num_updates = self._length(me.period - 1)  # The next period has already been counted.
        foreach.copy_(me.keep("trend"), foreach.div(foreach.sub(me.keep("taken"), mean), num_updates))
        _pull(me, mean)

    def close(self, me: Trajectory, mean: list[Tensor] | None) -> None:
        """At a flush, pull W. ``mean`` is W, or None if no rank has trained since the last pull."""
        # The ranks may be at different points of this period, so keep the trend of the last complete period.
        if mean is not None:
            _pull(me, mean)

    def upgrade(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Convert a state of a release that all-reduced every step, and therefore counted each update as a period.

        In that release all ranks held the server's m and W, so the means of their copies need no correction.

        ``saved`` holds the fields of a `Trajectory` from a checkpoint, and is not modified.
        """
        if "step" not in saved["kept"]:
            return saved
        kept = {name: tensors for name, tensors in saved["kept"].items() if name != "step"}
        return {**saved, "kept": kept, "updates": max(0, saved["period"] - self.alike) % self.period}


def _pull(me: Trajectory, global_weights: list[Tensor]) -> None:
    for tensors in (me.weights, me.keep("model"), me.keep("taken")):
        foreach.copy_(tensors, global_weights)
