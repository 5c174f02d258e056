"""Implements `Device` for the CPU, where the intra-op threads are divided among the waves.

The caller's thread runs all forwards, and a wave's thread runs the backwards that overlap them. ``wave`` is a wave's
index.
"""

import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import torch
from torch import Tensor

from wavelet.devices.allocator import give_back, install_from_environment, pool_in_use
from wavelet.devices.device import Device, HostValue


def flushes_denormals() -> bool:
    """Whether the current thread flushes denormals to zero; torch has a setter but no getter."""
    return float(torch.full((), 1e-38, device="cpu") * 0.01) == 0.0


_lent: dict[int, tuple[int, weakref.WeakSet[Cpu]]] = {}
"""By the id of each calling thread: its original number of intra-op threads, and the devices that now share them."""


def _callers_threads() -> int:
    lent = _lent.get(threading.get_ident())
    return lent[0] if lent is not None and lent[1] else torch.get_num_threads()


def threads_to_restore() -> Callable[[], int]:
    """Return a function that gives the number of intra-op threads to which this thread should go back later.

    That is the present number, unless an asynchronous engine drains meanwhile and returns the threads of its waves.
    """
    present = torch.get_num_threads()
    all_threads, running = _lent.get(threading.get_ident(), (present, None))
    if not running:
        return lambda: present
    return lambda: present if running else all_threads


def _keep_freed_memory() -> None:
    """Make glibc keep the memory that a step frees, instead of releasing it and faulting it in again in the next.

    Two waves free in one thread what another allocated, which cost 2,000 page faults a step. glibc learns from a freed
    mapping (mallopt(3), M_MMAP_THRESHOLD): after one of almost 32 MiB, never touched, it keeps up to 64 MiB a thread.
    Other allocators do not care.
    """
    torch.empty(2**25 - 2**14, dtype=torch.uint8, device="cpu")


class _Ready(HostValue):
    """A CPU scalar, stored as a float. A tensor that is kept would pin the heap around it, hundreds of KiB per step."""

    def __init__(self, scalar: Tensor) -> None:
        self._value = float(scalar.item())

    def item(self) -> float:
        return self._value


class _Unread(HostValue):
    """A scalar on a device such as MPS, which is waited for only if somebody reads it."""

    def __init__(self, scalar: Tensor) -> None:
        self._scalar = scalar.detach().reshape(())

    def item(self) -> float:
        return float(self._scalar.item())

    def without_waiting(self) -> Tensor:
        return self._scalar


class Cpu(Device):
    """CPU cores shared by ``num_waves`` waves and the caller's forward.

    At most one forward runs beside the backwards of the other waves, so the caller and each wave take an equal share
    of the intra-op threads, and on Linux of the cores. ``torch.set_num_threads`` counts for the calling thread and
    for threads started later.
    """

    def __init__(self, device: torch.device, num_waves: int) -> None:
        super().__init__(device, num_waves)
        self._caller: int | None = None
        self._flush = False
        self.threads_per_wave = max(1, _callers_threads() // num_waves)
        self._cores = share_cores(num_waves)
        # On one core, an overlapping forward would only take time and cache away from the backward.
        self.forwards_wait = hasattr(os, "sched_getaffinity") and len(os.sched_getaffinity(0)) == 1
        self._warm: set[int] = set()
        self._all_threads = _callers_threads()
        self._all_cores: set[int] | None = None  # the caller's original affinity, while it is pinned for a forward
        install_from_environment()
        if not pool_in_use():
            _keep_freed_memory()

    def enter(self) -> None:
        self._flush = flushes_denormals()
        self._caller = threading.get_ident()
        _, running = _lent.get(self._caller, (0, weakref.WeakSet()))
        _lent[self._caller] = _callers_threads(), running  # a garbage-collected engine has not returned its threads
        running.add(self)
        self._take_share()

    def leave(self) -> None:
        if self._caller is None:
            return
        threads, running = _lent[self._caller]
        running.discard(self)
        if not running:
            del _lent[self._caller]
            if self._caller == threading.get_ident() and torch.get_num_threads() != threads:
                torch.set_num_threads(threads)
        self._caller = None

    def _take_share(self) -> None:
        if torch.get_num_threads() != self.threads_per_wave:
            torch.set_num_threads(self.threads_per_wave)

    def enter_wave(self, wave: int) -> None:
        torch.get_num_threads()  # a thread's first query resets its number to what any thread has set last
        torch.set_num_threads(self.threads_per_wave)
        torch.set_flush_denormal(self._flush)
        if self._cores:
            pin(self._cores[wave])

    @contextmanager
    def forward(self, wave: int, *, after_turns: bool) -> Iterator[None]:
        self._take_share()  # another engine may have run in between
        if wave not in self._warm or not self._cores:
            self._warm.add(wave)  # the first forward is not pinned, since the threads that it starts would inherit that
            yield
            return
        before = self._all_cores = os.sched_getaffinity(0)
        pin(self._cores[wave])
        try:
            yield
        finally:
            # This wave's thread now wakes up on these cores. Move the caller to the next wave's, which may be idle.
            pin(self._cores[(wave + 1) % self.num_waves])
            pin(before)
            self._all_cores = None

    @contextmanager
    def with_all_threads(self) -> Iterator[None]:
        with ExitStack() as stack:
            if self._all_cores is not None:
                stack.callback(pin, os.sched_getaffinity(0))
                pin(self._all_cores)
            if torch.get_num_threads() != self._all_threads:
                stack.callback(self._take_share)
                torch.set_num_threads(self._all_threads)
            yield

    def to_host(self, scalar: Tensor, wave: int) -> HostValue:
        return _Ready(scalar) if scalar.is_cpu else _Unread(scalar)

    def moment(self, wave: int) -> float:
        return time.perf_counter()

    def seconds(self, moments: list[float]) -> list[float]:
        """Return the timestamps from `moment` unchanged, since on a CPU ``moments`` are already in seconds."""
        return moments

    def give_back(self) -> None:
        give_back()


class Inline(Cpu):
    """The CPU, or a device such as MPS or XPU, for a runtime whose schedules set the threads themselves."""

    def __init__(self, device: torch.device, num_waves: int) -> None:
        super().__init__(device, num_waves)
        self._backend = None if device.type == "cpu" else getattr(torch, device.type, None)

    def enter(self) -> None:
        pass

    def random_state(self) -> Tensor | None:
        read = getattr(self._backend, "get_rng_state", None)
        return None if read is None else read(self.device)

    def set_random_state(self, state: Tensor | None) -> None:
        if state is not None and self._backend is not None:
            self._backend.set_rng_state(state, self.device)


def share_cores(num_shares: int) -> list[set[int]]:
    """Divide this thread's cores into ``num_shares`` equal sets. Return an empty list if that is not possible.

    Hardware threads of one core stay together; cores are dealt in turn, so that fast and slow ones are mixed alike.
    """
    if num_shares < 2 or not hasattr(os, "sched_getaffinity"):
        return []
    allowed = os.sched_getaffinity(0)
    cores = sorted({min(siblings): siblings for siblings in (_siblings(cpu) & allowed for cpu in allowed)}.items())
    share_size = len(cores) // num_shares
    dealt = [siblings for _, siblings in cores[: share_size * num_shares]]
    return [set().union(*dealt[share::num_shares]) for share in range(num_shares)] if share_size else []


def pin(cores: set[int]) -> None:
    """Restrict the calling thread to ``cores``."""
    os.sched_setaffinity(0, cores)


def _siblings(cpu: int) -> set[int]:
    """The hardware threads of the core that ``cpu`` belongs to."""
    try:
        text = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list").read_text(encoding="ascii")
    except OSError:
        return {cpu}
    siblings = {cpu}
    for part in text.strip().split(","):
        first, _, last = part.partition("-")
        siblings.update(range(int(first), int(last or first) + 1))
    return siblings
