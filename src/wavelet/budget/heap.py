"""Records the bytes that torch allocates between marks, from its profiler or from a GPU allocator's counts."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

import torch

from wavelet._utils._torch.autograd import ALLOCATION_EVENT, is_profiling
from wavelet._utils._torch.profiler import event_tree, quiet_profiler, recording_ranges

_PREFIX = "wavelet mark "
_DISCOUNT = "discount "


@dataclass(frozen=True)
class Mark:
    """The allocated memory at one moment of a recording.

    Args:
        name: The name that was passed to ``mark``.
        held: The bytes that were allocated since the recording started, and not yet freed.
        peak: The maximum of ``held`` since the previous mark.
    """

    name: str
    held: int
    peak: int


def record_heap(device: torch.device) -> HeapRecord | GpuHeapRecord:
    """Return a context manager that records torch's allocations on ``device``."""
    return HeapRecord(device) if device.type == "cpu" else GpuHeapRecord(device)


class GpuHeapRecord:
    """A `HeapRecord` for GPUs. It reads allocator statistics, since the profiler does not see ``cudaMallocAsync``.

    The allocations of all threads count, and each mark resets torch's peak statistics.

    Raises:
        ValueError: The allocator keeps no statistics.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.marks: list[Mark] = []
        self._peak = self._excluded = 0
        with suppress(RuntimeError):  # a custom allocator may raise
            if torch.cuda.memory_allocated(device) > 0:  # at least the model must be allocated
                return
        raise ValueError(
            "this GPU's allocator does not say how much memory is in use, so no budget can be kept: use torch's native "
            "allocator."
        )

    def mark(self, name: str) -> None:
        """Record the current and the peak memory under ``name``."""
        held = self._read_allocated()
        self.marks.append(Mark(name, held, self._peak))
        self._peak = held

    def discount(self, count: int) -> None:
        """Exclude ``count`` allocated bytes from later marks, because they are accounted for elsewhere."""
        self._read_allocated()
        self._excluded += count

    def __enter__(self) -> GpuHeapRecord:
        self._excluded = self._read_allocated()
        self._peak = 0
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.mark("end")

    def _read_allocated(self) -> int:
        """Return the bytes that are allocated now, and update the peak with the time since the last call."""
        torch.cuda.synchronize(self._device)  # otherwise memory with a pending free would count
        self._peak = max(self._peak, torch.cuda.max_memory_allocated(self._device) - self._excluded)
        torch.cuda.reset_peak_memory_stats(self._device)
        return torch.cuda.memory_allocated(self._device) - self._excluded


class HeapRecord:
    """A context manager that records torch's allocations in this thread, and in the backwards that it starts.

    It does not see libraries that allocate outside torch, nor, on a CPU, the freeing of memory that was allocated
    earlier. After the context exits, ``marks`` holds one entry per call of `mark`, and a last one named ``"end"``.

    Raises:
        ValueError: Another torch profiler is running.
    """

    def __init__(self, device: torch.device) -> None:
        if is_profiling():
            raise ValueError(
                "memory is measured with torch's profiler, and one is running already: stop yours, or pass plan=."
            )
        self._device = device
        self._profiler = torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True)
        self._recording = ExitStack()
        self._thread: int | None = None
        self.marks: list[Mark] = []

    def mark(self, name: str) -> None:
        """Record the current and the peak memory under ``name``. Calls from other threads are ignored."""
        if self._thread == threading.get_ident():
            with recording_ranges(is_on=True), torch.profiler.record_function(_PREFIX + name):
                pass

    def discount(self, count: int) -> None:
        """Exclude ``count`` allocated bytes from later marks, because they are accounted for elsewhere."""
        self.mark(f"{_DISCOUNT}{count}")

    def __enter__(self) -> HeapRecord:
        with ExitStack() as stack:
            stack.enter_context(quiet_profiler())
            stack.enter_context(self._profiler)
            stack.enter_context(recording_ranges(is_on=False))  # parsing operator events takes longer than running them
            self._recording = stack.pop_all()
        self._thread = threading.get_ident()
        self.mark("start")
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.mark("end")
        self._thread = None
        self._recording.close()
        if kind is None:
            self.marks = _marks(depth_first(event_tree(self._profiler)), self._device)


def _marks(events: Iterator[Any], device: torch.device) -> list[Mark]:
    marks: list[Mark] = []
    # The size of each live allocation, by address. The profiler's sizes for frees are unreliable: if an earlier
    # recording saw an allocation at an address, the profiler mistakes whatever lies there now for it.
    sizes: dict[int, int] = {}
    held = peak = 0
    for event in sorted(events, key=lambda event: event.start_time_ns):  # stable, so ties keep their order
        kind, details = event.typed
        name = "" if kind == ALLOCATION_EVENT else event.name
        if kind == ALLOCATION_EVENT:
            if details.device.type != device.type:
                continue
            if details.alloc_size > 0:
                sizes[details.ptr] = details.alloc_size
                held += details.alloc_size
                peak = max(peak, held)
            else:
                held -= sizes.pop(details.ptr, 0)
        elif name == _PREFIX + "start":
            sizes.clear()
            held = peak = 0
        elif name.startswith(_PREFIX + _DISCOUNT):
            held -= int(name.removeprefix(_PREFIX + _DISCOUNT))
        elif name.startswith(_PREFIX):
            marks.append(Mark(name.removeprefix(_PREFIX), held, peak))
            peak = held
    return marks


def depth_first(nodes: list[Any]) -> Iterator[Any]:
    """Yield each of ``nodes``, such as a profiler's events, followed by the tree of its ``children``."""
    waiting = nodes[::-1]
    while waiting:
        node = waiting.pop()
        yield node
        waiting += node.children[::-1]
