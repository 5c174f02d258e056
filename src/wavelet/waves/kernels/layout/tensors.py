"""Tracks the private tensors, which Wavelet has made channels-last, and restores the plain loop's strides."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.autograd import next_node_number
from wavelet._utils._torch.interception import is_out_of_reach, outside_transforms, without_modes
from wavelet._utils._torch.references import dereferenced, held_by_python
from wavelet._utils._torch.tensors import base_of, is_plain_memory
from wavelet.waves.kernels.layout.nodes import PrivateNodes
from wavelet.waves.kernels.layout.strides import with_usual_strides
from wavelet.waves.ledger import CHANNELS_LAST
from wavelet.waves.uncounted_writes import UncountedWrites


class _Part(NamedTuple):
    """A view, and where it begins along the dimension of its split."""

    reference: weakref.ref[Tensor]
    dim: int
    start: int


class _Entry(NamedTuple):
    """A private tensor, the number of its node, and the parts into which it was split."""

    reference: weakref.ref[Tensor]
    node: int | None
    parts: list[_Part]


class PrivateTensors:
    """Tracks the private tensors of one forward, and keeps none of them alive.

    Each has the usual strides in the plain loop, or is a part of a tensor that has. There is no other view or alias,
    since making one restores the tensor first. So the memory can be replaced, and all later aliasing is the plain
    loop's.

    Args:
        nodes: The autograd nodes that have computed private tensors. They are told when their results are restored.
        writes: Watches for writes through ``.data`` or NumPy. A backward that has saved the old memory of a restored
            tensor would miss such a write.
    """

    def __init__(self, nodes: PrivateNodes, writes: UncountedWrites) -> None:
        self._nodes = nodes
        self._writes = writes
        self._entries: dict[int, _Entry] = {}  # by the ids of the tensors
        # The memory that they have or have had, by its address, since DLPack gives it another storage.
        self._storages: dict[int, weakref.ref[UntypedStorage]] = {}
        self._is_in_block = False  # a checkpointed block, whose operators save their tensors only later

    def __contains__(self, tensor: object) -> bool:
        entry = self._entries.get(id(tensor))
        return entry is not None and entry.reference() is tensor

    def others_among(self, tensors: Iterable[Tensor]) -> list[Tensor]:
        """Return the tensors that are not private. Most are weights, for which the first test saves a call."""
        return [tensor for tensor in tensors if id(tensor) not in self._entries or tensor not in self]

    def add(self, tensor: Tensor, node: int | None = None) -> None:
        """Note the result of a safe operator, which may be its private operand."""
        if tensor in self:
            reference, _, parts = self._entries[id(tensor)]
            self._entries[id(tensor)] = _Entry(reference, node, parts)
        else:
            self._entries[id(tensor)] = _Entry(weakref.ref(tensor), node, [])
            self._storages[tensor.data_ptr()] = weakref.ref(tensor.untyped_storage())

    def add_parts(self, whole: Tensor, parts: Sequence[Tensor], node: int | None) -> None:
        """Note the views into which a tensor was split."""
        shorter = (dim for part in parts for dim in range(whole.dim()) if part.size(dim) < whole.size(dim))
        dim = next(shorter, 0)
        start = 0
        for part in parts:
            self._entries[id(part)] = _Entry(weakref.ref(part), node, [])
            self._entries[id(whole)].parts.append(_Part(weakref.ref(part), dim, start))
            start += part.size(dim)

    def is_alias(self, other: Tensor) -> bool:
        """Whether a tensor that is not private has our layout all the same, as ``Variable(private)`` does."""
        if other.dim() != 4 or not is_plain_memory(other) or not other.numel():
            return False
        storage = self._storages.get(other.untyped_storage().data_ptr())
        return storage is not None and storage() is not None

    def restore(self, tensors: Iterable[Tensor]) -> None:
        """Give the private ones among some tensors the usual strides, in place."""
        for tensor in tensors:
            if tensor in self:
                # A custom function has its node before its forward runs, whose first operator restores its input.
                first_reader = 0 if is_out_of_reach() else next_node_number()
                with without_modes(), outside_transforms(), torch.inference_mode(False):
                    base = base_of(tensor)
                    self._restore_whole(tensor if base is None else base, first_reader)

    def restore_held(self, *, is_in_block: bool) -> None:
        """Restore the tensors that Python can still reach, for `Kernel.release`. Only safe backwards read the rest."""
        self.restore(held_by_python(entry.reference for entry in self._entries.values()))
        self._entries.clear()
        self._is_in_block = is_in_block

    def _restore_whole(self, whole: Tensor, first_reader: int) -> None:
        dependent = self._writes.dependent_on(whole)
        old_storage = weakref.ref(whole.untyped_storage())
        entry = self._replace_memory(whole, with_usual_strides(whole.data), first_reader)
        for reference, dim, start in entry.parts:
            if (part := dereferenced(reference)) is not None:
                self._replace_memory(part, whole.data.narrow(dim, start, part.size(dim)), first_reader)

        if old_storage() is whole.untyped_storage():  # it had the usual strides already
            self._storages.pop(whole.data_ptr(), None)
        elif old_storage() is not None or self._is_in_block:
            # A node that has saved its input follows the tensor. One that has saved its result keeps the old memory.
            self._writes.rely_on(CHANNELS_LAST, whole)
        elif dependent is not None:
            self._writes.rely_on(dependent, whole)

    def _replace_memory(self, tensor: Tensor, memory: Tensor, first_reader: int) -> _Entry:
        entry = self._entries.pop(id(tensor))
        if entry.node is not None:
            self._nodes.note_restored(entry.node, first_reader)
        tensor.data = memory
        return entry
