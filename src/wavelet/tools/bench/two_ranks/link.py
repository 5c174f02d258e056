"""What the systems need of the link between two ranks, and how its rate is matched to the time of a batch."""

from typing import Protocol

import torch
import torch.distributed as dist

from wavelet.tools.bench.ddp import DdpHook
from wavelet.tools.bench.scripts import slowest_rank_seconds

_MAX_CORRECTION = 1.3
"""Headers and gloo's pauses cost less than this. A slower all-reduce is bound by the cores, or was disturbed."""


class SlowLink(Protocol):
    """One rank's end of a link whose rate can change."""

    @property
    def ddp_hook(self) -> DdpHook | None:
        """The communication hook that sends DDP's buckets over this link, or None if DDP needs none."""

    def set_rate(self, rate: int | None) -> None:
        """On both ranks, limit the link to so many bits a second, or lift the limit."""


def calibrate(link: SlowLink, num_bytes: int, seconds: float) -> int:
    """Set and return the rate at which an all-reduce of ``num_bytes`` takes about ``seconds``."""
    nominal = round(8 * num_bytes / seconds)  # each of two ranks sends the whole size
    link.set_rate(nominal)
    rate = round(nominal * min(all_reduce_seconds(num_bytes) / seconds, _MAX_CORRECTION))
    link.set_rate(rate)
    return rate


def all_reduce_seconds(num_bytes: float) -> float:
    """Time a bare all-reduce."""
    tensor = torch.zeros(int(num_bytes) // torch.float32.itemsize)
    return slowest_rank_seconds(lambda: dist.all_reduce(tensor))
