"""Measuring the memory that a GPU's allocator reserves for some work.

Torch's native allocator keeps a pool for each stream. The host frees one batch's tensors before it launches the next on
another stream, so the most that is allocated hardly grows with a second stream, whereas the most that is reserved does.
"""

from __future__ import annotations

from collections.abc import Callable

import torch


def most_reserved(work: Callable[[], object], device: torch.device) -> int | None:
    """Run some work, and return the most bytes beyond those of the tensors at its start; None on another device.

    That work should not be timed, since it starts with an empty cache.
    """
    if device.type != "cuda":
        return None
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats(device)
    before = torch.cuda.memory_allocated(device)
    work()
    return torch.cuda.max_memory_reserved(device) - before
