"""Measures the time and the peak memory of a function call. On a CPU, only Wavelet's pool allocator counts bytes.

On a GPU, torch's native allocator keeps a pool for each stream. The host frees one batch's tensors before it launches
the next batch on another stream, so a second stream hardly raises the allocated peak, but does raise the reserved peak.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from wavelet.devices import allocator


def wait_for(device: torch.device | None) -> None:
    """Wait until a GPU has run all that was launched on it."""
    if device is not None and device.type == "cuda":
        torch.cuda.synchronize(device)


def seconds_of(work: Callable[[], object], device: torch.device | None = None) -> float:
    """Time some work, including what it launches on ``device``."""
    wait_for(device)
    started = time.perf_counter()
    work()
    wait_for(device)
    return time.perf_counter() - started


@contextmanager
def sampling(read: Callable[[], object], interval: float) -> Iterator[None]:
    """Call ``read`` from another thread after every ``interval`` seconds, for as long as the context lasts."""
    has_ended = threading.Event()

    def keep_reading() -> None:
        while not has_ended.wait(interval):
            read()

    reader = threading.Thread(target=keep_reading, name="wavelet sampling", daemon=True)
    reader.start()
    try:
        yield
    finally:
        has_ended.set()
        reader.join()


def begin_peak(device: torch.device) -> int | None:
    """Reset the peak, and return the bytes that are allocated now; None if no allocator counts them."""
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
        return torch.cuda.memory_allocated(device)
    allocator.reset_peak()
    stats = allocator.pool_stats()
    return None if stats is None else stats.allocated


def read_peak(device: torch.device, *, reserved: bool = False) -> int:
    """Return the peak bytes since `begin_peak`. With ``reserved``, a GPU gives its reserved and not allocated peak."""
    if device.type == "cuda":
        return torch.cuda.max_memory_reserved(device) if reserved else torch.cuda.max_memory_allocated(device)
    stats = allocator.pool_stats()
    assert stats is not None
    return stats.peak


def added_bytes(work: Callable[[], object], device: torch.device, *, reserved: bool = False) -> int | None:
    """Run some work, and return its peak beyond the tensors at its start; None if nothing counts them."""
    before = begin_peak(device)
    work()
    return None if before is None else read_peak(device, reserved=reserved) - before


def most_reserved(work: Callable[[], object], device: torch.device) -> int | None:
    """Run some work, and return a GPU's peak reserved bytes beyond the tensors at the start; None without a GPU.

    That work should not be timed, since it starts with an empty cache.
    """
    if device.type != "cuda":
        return None
    torch.cuda.empty_cache()
    return added_bytes(work, device, reserved=True)
