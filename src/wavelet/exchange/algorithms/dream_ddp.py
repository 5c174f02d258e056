"""Defines DreamDDP, which averages some layers during each update and every layer once per period."""

from dataclasses import dataclass

from wavelet.exchange.algorithms.strategy import Strategy, check_streams
from wavelet.exchange.choice import Training, check_whole


@dataclass(frozen=True, eq=False)
class DreamDDP(Strategy):
    """Local SGD that averages some layers during each update, and every layer once per period.

    See Tang et al., "DreamDDP: Accelerating Data Parallel Distributed LLM Training with Layer-wise Scheduled Partial
    Synchronization", MLSys 2026. A layer that is due gets w ← w̄ − U(g), where w̄ is its mean over the ranks and U(g)
    the local optimizer step. Other layers take only the local step. Period 1 therefore averages weights one update
    late, which differs from averaging gradients.

    The paper sends a layer once its gradient is ready. Here it is sent before the forward, which gives the same result
    and hides more of the transfer. A layer is a range of weights, counted from the model's end, of about 1/64 of the
    model and at least 64 KiB. Larger tensors are split by rows. `wavelet.exchange.partial_sync` assigns the layers to
    updates.

    Args:
        period: The number of local updates per period.
        measure: Whether to plan from rank 0's timings, and again when they drift by 25%. Two runs may then differ, and
            checkpoints store the timings. False plans reproducibly from layer sizes.
        fill: Whether to use idle network time to average layers more often. The default does so only on a GPU, because
            on a CPU sending competes with computation for cores.
        group: The ranks, as in `AllReduce`.
        timeout: The timeout in seconds, as in `AllReduce`.

    Raises:
        ValueError: An argument is invalid.
    """

    measure: bool = True
    fill: bool | None = None

    def __post_init__(self) -> None:
        check_whole("period", self.period)
        if not isinstance(self.measure, bool):
            raise ValueError(f"measure={self.measure!r} makes no sense: use True or False.")
        if self.fill is not None and not isinstance(self.fill, bool):
            raise ValueError(f"fill={self.fill!r} makes no sense: use True, False, or None to choose by device.")
        super().__post_init__()

    def check(self, training: Training) -> None:
        check_streams("DreamDDP", self.period, training)
