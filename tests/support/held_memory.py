"""Measures with memray the most memory that an engine holds."""

import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn

import wavelet
import wavelet.jobs
from wavelet.devices import parts_of
from wavelet.engine.asynchronous.runtime import AsynchronousRuntime


def most_held(engine: wavelet.Wavelet, work: Callable[[], Any]) -> int:
    """Bytes that an asynchronous engine holds at most, at rest and beyond, while ``work`` trains; it is idle before."""
    held, window = _resting(engine)
    # The window's gradients were there before and are replaced: the peak counts them a second time.
    return held - window + _peak_of(work)


def most_held_in_place(model: nn.Module, optimizers: Iterable[torch.optim.Optimizer], work: Callable[[], Any]) -> int:
    """The same under the default rule, which holds no gradient between two updates."""
    states = [value for optimizer in optimizers for state in optimizer.state.values() for value in state.values()]
    return _bytes_of([*model.parameters(), *model.buffers(), *states]) + _peak_of(work)


def _resting(engine: wavelet.Wavelet) -> tuple[int, int]:
    """Bytes of all tensors that an idle engine holds, and of them the window's gradients."""
    assert isinstance(engine.runtime, AsynchronousRuntime)
    machinery = engine.runtime.machinery
    rule = machinery.rule
    window = [g for gradients in rule.kept().get("window", []) for g in gradients if g is not None]
    tensors: list[Any] = [parameter for wave in rule.weights for parameter in wave]
    tensors += [value for copy in rule.optimizers for _, state in copy.states() for value in state.values()]
    tensors += [buffer for buffer in machinery.forward.buffers if buffer is not None]
    for wave in machinery.waves.waves:
        with wave.tensors.installed():
            tensors += wave.tensors.model.buffers()
    tensors += list(engine.runtime.model.buffers())
    return _bytes_of(tensors) + sum(g.nbytes for g in window), sum(g.nbytes for g in window)


def _bytes_of(values: Iterable[Any]) -> int:
    """Bytes of the tensors among the values, with each storage counted once."""
    stored = [part.untyped_storage() for value in values if torch.is_tensor(value) for part in parts_of(value)]
    return sum({storage.data_ptr(): storage.nbytes() for storage in stored}.values())


def _peak_of(work: Callable[[], Any]) -> int:
    """The most bytes that memray sees allocated at once during ``work`` and not before it.

    Memory maps do not count, since they are the arenas of Python's own objects, 1 MiB each. Memray's own summary of
    the peak cannot tell them apart: it merges an arena with all that the same call has allocated.
    """
    import memray

    sizes: dict[int, int] = {}  # by address
    held = peak = 0
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "heap.bin")
        with memray.Tracker(path):
            work()
        for record in memray.FileReader(path).get_allocation_records():
            if record.allocator in (memray.AllocatorType.MMAP, memray.AllocatorType.MUNMAP):
                continue
            held += record.size - sizes.pop(record.address, 0)  # the record of a `free` has no size
            sizes[record.address] = record.size
            peak = max(peak, held)
    return peak
