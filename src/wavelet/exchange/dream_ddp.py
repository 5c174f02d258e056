"""DreamDDP: every layer is averaged once a period, some at each update, beside its forward and backward."""

from __future__ import annotations

from dataclasses import dataclass

from wavelet.exchange.channel import Channel
from wavelet.exchange.choice import Training, check_whole
from wavelet.exchange.exchange import Exchange
from wavelet.exchange.strategy import Strategy
from wavelet.exchange.streaming import Streaming, check_streams


@dataclass(frozen=True, eq=False)
class DreamDDP(Strategy):
    """Local SGD in which each layer is averaged once in ``period`` updates, hidden behind the computing.

    Tang et al., "DreamDDP: Accelerating Data Parallel Distributed LLM Training with Layer-wise Scheduled Partial
    Synchronization", MLSys 2026. For a layer whose turn has come the mean of its weights over the ranks is taken; the
    update then is w ← w̄ − U(g) for it, and the local one for the others. The paper sends a layer when its gradient is
    there. Here it leaves before the forward: its weights do not change until the update, so the result is the same, and
    more of the sending is hidden. A layer is a stretch of weights, from the model's end, of at least 64 KiB and about a
    64th of the model; weights that are larger are cut by rows. `wavelet.exchange.partial_sync` chooses which go when.
    With period 1 it is averaging delayed by one update, not the mean of gradients.

    Args:
        period: H, in updates of a wave's own.
        measure: plan from rank 0's measured seconds, and again when they drift by a quarter, so two runs may differ; a
            checkpoint keeps what was measured. False: plan from the sizes of layers alone, reproducibly.
        fill: send layers more than once a period, where the link has time left: it keeps the ranks closer together. By
            default on a GPU alone, for on a CPU sending takes the cores from computing.
        group: the ranks, as in `AllReduce`.
        timeout: in seconds, as in `AllReduce`.

    Raises:
        ValueError: an argument makes no sense.
    """

    measure: bool = True
    fill: bool | None = None

    def __post_init__(self) -> None:
        check_whole("period", self.period)
        if not isinstance(self.measure, bool):
            raise ValueError(f"measure={self.measure!r} makes no sense: use True or False.")
        if self.fill is not None and not isinstance(self.fill, bool):
            raise ValueError(f"fill={self.fill!r} makes no sense: use True, False, or None for the device's own.")
        super().__post_init__()

    def check(self, training: Training) -> None:
        check_streams("DreamDDP", self.period, training)

    def make(self, channel: Channel) -> Exchange:
        return Streaming(channel, self, measures=self.measure, fills=self.fill)
