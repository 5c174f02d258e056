"""Defines `AllReduce`, the settings for gradient averaging, which is the default on several ranks."""

from dataclasses import dataclass, field
from typing import Any, Literal

from wavelet.exchange.choice import Choice, check_number, check_whole


@dataclass(frozen=True, eq=False)
class AllReduce(Choice):
    """Average the gradients of all ranks for every update. This is the default on several ranks.

    Gradients are sent in buckets, in the same order on every rank. By default this overlaps the last backward of an
    update, or follows it under a budget, and finishes before the call returns.

    Under an asynchronous rule the next batch also computes meanwhile. The Wavelet paper (MLSys 2021) sends each
    gradient twice; ``neighbour`` sends it once and sums consecutive gradients locally.

    Args:
        group: The ranks, as a ProcessGroup or a one-dimensional DeviceMesh; None for all. The engine creates a separate
            process group of these ranks.
        bucket_mb: The bucket size in MiB. A model smaller than eight buckets is split into about eight smaller ones of
            at least 256 KiB.
        compress: ``"bf16"``, ``"fp16"`` or ``"powersgd"`` (rank 1, after 10 exchanges), each with error feedback.
        check_every: The number of exchanges between comparisons of the ranks' weights, or None to never compare.
        timeout: The seconds to wait for another rank before raising `ExchangeError`. Keep it below the engine's
            ``timeout``.
        overlap_forward: Whether a call returns while the second half of the all-reduce is still travelling. The next
            forward then hides that half, and any use of a weight or a gradient first waits for it. The training stays
            the same up to rounding. If the overlap is not possible, a warning and ``explain()`` say why. A model that
            DDP wraps keeps DDP's buckets and timeout.

    Raises:
        ValueError: An argument is invalid.
    """

    group: Any = None
    bucket_mb: float = 25
    compress: Literal["bf16", "fp16", "powersgd"] | None = None
    check_every: int | None = None
    timeout: float = 60
    overlap_forward: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        check_number("bucket_mb", self.bucket_mb, "a number of MB above 0")
        if self.compress not in (None, "bf16", "fp16", "powersgd"):
            raise ValueError(f"compress={self.compress!r} is not known: use None, 'bf16', 'fp16' or 'powersgd'.")
        if self.check_every is not None:
            check_whole("check_every", self.check_every)
        if not isinstance(self.overlap_forward, bool):
            raise ValueError(f"overlap_forward={self.overlap_forward!r} makes no sense: use True or False.")
        super().__post_init__()
