"""Measuring the link between the ranks with bare all-reduces."""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import median

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet.planning.simulation.cluster import Cluster, Link, sent_bytes
from wavelet.tools.report.meters import seconds_of

_MIN_BYTES, _MAX_BYTES = 2**16, 2**25
_REPEATS = 3


def measure_cluster(device: torch.device | str = "cpu", seconds: float = 0.25) -> Cluster:
    """Describe two or more ranks as a ring with the measured bandwidth and latency. All get the same result.

    Messages grow until one takes ``seconds``, so that a slow link is not kept busy for long.
    """
    num_ranks = dist.get_world_size()

    def agreed(measure: Callable[[Tensor], float], size: int, repeats: int) -> float:
        message = torch.zeros(size // 4, device=device)
        value = torch.tensor(median(measure(message) for _ in range(repeats)), device=device)
        dist.all_reduce(value, dist.ReduceOp.MAX)
        return value.item()

    empty, size = agreed(_all_reduce_seconds, 4 * num_ranks, 15), _MIN_BYTES
    while size < _MAX_BYTES and agreed(_all_reduce_seconds, size, 1) < seconds:
        size *= 2
    full, sent = agreed(_all_reduce_seconds, size, _REPEATS), sent_bytes(num_ranks, size)
    lost = agreed(_lost_seconds, size, _REPEATS) if torch.device(device).type == "cpu" else 0.0
    link = Link(sent / max(full - empty, full / 2), empty / (2 * (num_ranks - 1)))
    return Cluster(num_ranks, link, cpu_seconds_per_byte=min(lost, full) / sent)


def _all_reduce_seconds(message: Tensor) -> float:
    start = time.perf_counter()
    dist.all_reduce(message)
    message[0].item()  # waits for a GPU
    return time.perf_counter() - start


def _lost_seconds(message: Tensor) -> float:
    """Return how much longer matrix products take while the message travels."""
    matrix = torch.ones(256, 256)

    def product() -> float:
        return seconds_of(lambda: matrix.mm(matrix))

    alone = median(product() for _ in range(50))
    work, lost = dist.all_reduce(message, async_op=True), 0.0
    while not work.is_completed():
        lost += product() - alone
    work.wait()
    return max(0.0, lost)
