"""Finds out whether the counters in a model count batches or samples, by comparing forwards from the same state."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from wavelet._utils._torch.modules import buffer_table
from wavelet.devices.fingerprint import fingerprints
from wavelet.engine.asynchronous.tensors import WaveTensors
from wavelet.model.buffers_and_attributes import Slot, attributes_of, write


class Counts(NamedTuple):
    """The counters of a model, by how they pass between the parts of a batch.

    Args:
        batch_counters: The indices of buffers whose change does not depend on the samples, such as a step counter. All
            parts of a batch start from the same value.
        sample_counters: The attributes that change only once or depend on the samples, such as a sample count. Each
            part starts from the value that the previous part left. This also holds for all counters in a module with a
            running mean, since they may be used to correct that mean.
    """

    batch_counters: frozenset[int] = frozenset()
    sample_counters: frozenset[Slot] = frozenset()


class Kept(NamedTuple):
    """A snapshot of a model's scalar buffers and attributes, and of the shapes of its buffers."""

    numbers: dict[Any, Any]  # the scalars, keyed by index for buffers and by slot for attributes
    shapes: list[torch.Size | None]  # the shape of every buffer


def find_counts(
    tensors: WaveTensors, begun: dict[Any, Any], runs: Sequence[Callable[[], object]]
) -> tuple[Counts, list[str]]:
    """Classify the model's counters, and return them with the names of buffers whose shape depends on the batch.

    Args:
        tensors: The installed tensors of an idle wave.
        begun: The counters' values before any forward initialized them, keyed as in `Kept.numbers`.
        runs: Functions that each run a forward, on different samples and batch sizes.
    """
    _restore(begun, tensors)
    before = kept(tensors)
    runs[0]()
    start, checksums = kept(tensors), _buffer_fingerprints(tensors)  # with what the first forward has initialized
    if start == before:
        return Counts(), []
    snapshots = []
    for run in runs:
        _restore(start.numbers, tensors)
        run()
        snapshots.append(kept(tensors))
    now = [snapshot.numbers for snapshot in snapshots]
    changed = {key for key, value in start.numbers.items() if any(numbers.get(key) != value for numbers in now)}
    once = {key for key, value in start.numbers.items() if before.numbers.get(key) != value} - changed
    beside_means = _beside_means(tensors, checksums)
    per_batch = {key for key in changed if all(numbers.get(key) == now[0].get(key) for numbers in now)} - beside_means
    sample_counters = {key for key in changed | once if not isinstance(key, int)} - per_batch
    names = {id(buffer): name for name, buffer in tensors.model.named_buffers()}
    shapes = zip(tensors.buffers.values(), *(snapshot.shapes for snapshot in snapshots), strict=True)
    shaped = [names[id(buffer)] for buffer, *sizes in shapes if len({*sizes}) > 1]
    return Counts(frozenset(key for key in per_batch if isinstance(key, int)), frozenset(sample_counters)), shaped


def kept(tensors: WaveTensors) -> Kept:
    """Take a snapshot of the model's counters and buffer shapes."""
    numbers = {index: value.item() for index, value in tensors.buffers.numbers().items()}
    shapes = [None if buffer is None else buffer.shape for buffer in tensors.buffers.values()]
    return Kept({**numbers, **attributes_of(tensors.modules)}, shapes)


def _beside_means(tensors: WaveTensors, prints: list[int]) -> set[Any]:
    """Return the counters of modules whose non-scalar buffers no longer have the fingerprints ``prints``."""
    holders, numbers = tensors.buffers.holders(), tensors.buffers.numbers()
    moved = {
        holder
        for index, (holder, old, new) in enumerate(zip(holders, prints, _buffer_fingerprints(tensors), strict=True))
        if old != new and index not in numbers
    }
    slots = (slot for slot in attributes_of(tensors.modules) if id(buffer_table(tensors.modules[slot[0]])) in moved)
    return {*slots, *(index for index in numbers if holders[index] in moved)}


def _buffer_fingerprints(tensors: WaveTensors) -> list[int]:
    """Return a fingerprint of each buffer. A sparse buffer, such as a graph's adjacency, is not a running mean."""
    return [
        0 if buffer is None or buffer.layout != torch.strided else fingerprints([buffer])[0]
        for buffer in tensors.buffers.values()
    ]


def _restore(numbers: dict[Any, Any], tensors: WaveTensors) -> None:
    buffers = tensors.buffers.values()
    write({key: value for key, value in numbers.items() if not isinstance(key, int)}, tensors.modules)
    for index, value in numbers.items():
        if isinstance(index, int) and (buffer := buffers[index]) is not None:
            with torch.no_grad():
                buffer.fill_(value)
