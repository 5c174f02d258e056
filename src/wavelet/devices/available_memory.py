"""Reads how much memory the process uses, and how much more is available to it."""

import os
from contextlib import suppress
from pathlib import Path

import torch

_CGROUP_FILES = {
    "": ("memory.max", "memory.current", "inactive_file"),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
}
"""The limit, the usage and the reclaimable page cache, for cgroup v2 and for v1's memory controller."""


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    import psutil

    return int(psutil.Process().memory_info().rss)


def available_bytes(device: torch.device, root: Path = Path("/")) -> int:
    """Return the free memory of a GPU, or this rank's share of what the RAM and all enclosing cgroups have left.

    ``root`` is the folder under which ``proc`` and ``sys`` are read.
    """
    import psutil

    if device.type == "cuda":
        return (
            torch.cuda.mem_get_info(device)[0]
            + torch.cuda.memory_reserved(device)
            - torch.cuda.memory_allocated(device)
        )
    free = [int(psutil.virtual_memory().available)]
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines():
            _, controller, path = line.split(":", 2)
            own = Path(path.lstrip("/"))
            for level in (own, *own.parents) if controller in _CGROUP_FILES else ():
                folder, (limit, used, cache) = root / "sys/fs/cgroup" / controller / level, _CGROUP_FILES[controller]
                with suppress(OSError, ValueError):  # the limit is "max", or this level is not visible
                    left = int((folder / limit).read_bytes()) - int((folder / used).read_bytes())
                    free.append(left + _table(folder / "memory.stat").get(cache, 0))
    return min(free) // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def is_allocation_failure(error: BaseException) -> bool:
    """Whether an error says that memory has run out. On a CPU torch raises a plain RuntimeError."""
    phrases = ("can't allocate memory", "not enough memory", "out of memory", "std::bad_alloc")
    return isinstance(error, (MemoryError, torch.OutOfMemoryError)) or (
        isinstance(error, RuntimeError) and any(phrase in str(error) for phrase in phrases)
    )


def _table(path: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, path.read_text(encoding="utf-8").splitlines())}
