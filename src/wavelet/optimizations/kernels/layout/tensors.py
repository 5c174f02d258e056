"""Tracks the activations that Wavelet has made channels-last, and converts them back before other code sees them.

Such an activation is *private*: only *safe* operators may get it, whose results are the same in any memory layout.
They are listed in `devices.convolutional.safe`.
To *restore* a private tensor is to replace its memory, in place, by a copy with the
usual, contiguous strides. `wavelet.optimizations.kernels.channels_last` has the rules and an example.
"""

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
from wavelet.devices.convolutional.strides import with_usual_strides
from wavelet.optimizations.kernels.layout.nodes import PrivateNodes
from wavelet.optimizations.ledger import CHANNELS_LAST
from wavelet.optimizations.uncounted_writes import UncountedWrites


class _Part(NamedTuple):
    """A view, and where it begins along the dimension of its split."""

    reference: weakref.ref[Tensor]
    dim: int
    start: int


class _Entry(NamedTuple):
    """A private tensor, the sequence number of its autograd node, and the views into which the tensor was split."""

    reference: weakref.ref[Tensor]
    node: int | None
    parts: list[_Part]


class PrivateTensors:
    """Tracks the private tensors of one forward, and keeps none of them alive.

    Without Wavelet, each private tensor would be contiguous, or a part that was split from a contiguous tensor. It has
    no views or aliases besides those parts, since any other operator that makes a view restores the tensor first. So
    its memory can be replaced, and views that are made afterwards behave as they would without Wavelet.

    Args:
        nodes: The autograd nodes that have computed private tensors. They are told when their results are restored.
        writes: Watches for writes through ``.data`` or NumPy. A backward that has saved the old memory of a restored
            tensor would miss such a write.
    """

    def __init__(self, nodes: PrivateNodes, writes: UncountedWrites) -> None:
        self._nodes = nodes
        self._writes = writes
        self._entries: dict[int, _Entry] = {}  # by the ids of the tensors
        # The current and former storages of private tensors. The key is the address, since an alias that is made
        # through DLPack has the same memory but another storage object.
        self._storages: dict[int, weakref.ref[UntypedStorage]] = {}
        self._is_in_block = False  # whether a checkpointed block is running, which saves its tensors only later

    def __contains__(self, tensor: object) -> bool:
        entry = self._entries.get(id(tensor))
        return entry is not None and entry.reference() is tensor

    def others_among(self, tensors: Iterable[Tensor]) -> list[Tensor]:
        """Return the tensors that are not private."""
        # Most of the tensors are weights, for which the lookup of the id avoids a call of ``__contains__``.
        return [tensor for tensor in tensors if id(tensor) not in self._entries or tensor not in self]

    def add(self, tensor: Tensor, node: int | None = None) -> None:
        """Track a tensor as private.

        Args:
            tensor: A channels-last copy of an input, or the result of a safe operator. The result of an in-place
                operator may be tracked already.
            node: The sequence number of the autograd node that has computed the tensor, or None.
        """
        if tensor in self:
            reference, _, parts = self._entries[id(tensor)]
            self._entries[id(tensor)] = _Entry(reference, node, parts)
        else:
            self._entries[id(tensor)] = _Entry(weakref.ref(tensor), node, [])
            self._storages[tensor.data_ptr()] = weakref.ref(tensor.untyped_storage())

    def add_parts(self, whole: Tensor, parts: Sequence[Tensor], node: int | None) -> None:
        """Track the views into which the private tensor ``whole`` was split. ``node`` is the split's node number."""
        shorter = (dim for part in parts for dim in range(whole.dim()) if part.size(dim) < whole.size(dim))
        dim = next(shorter, 0)
        start = 0
        for part in parts:
            self._entries[id(part)] = _Entry(weakref.ref(part), node, [])
            self._entries[id(whole)].parts.append(_Part(weakref.ref(part), dim, start))
            start += part.size(dim)

    def is_alias(self, other: Tensor) -> bool:
        """Whether an untracked tensor uses a private tensor's current or former memory, like ``Variable(private)``."""
        if other.dim() != 4 or not is_plain_memory(other) or not other.numel():
            return False
        storage = self._storages.get(other.untyped_storage().data_ptr())
        return storage is not None and storage() is not None

    def restore(self, tensors: Iterable[Tensor]) -> None:
        """Give the private ones among some tensors the usual strides, in place."""
        for tensor in tensors:
            if tensor in self:
                # ``first_reader`` is the number of the first autograd node that can have got the restored tensor,
                # usually the next node. But inside a custom autograd function, the function's node was numbered before
                # its forward began. The number 0 covers that node too.
                first_reader = 0 if is_out_of_reach() else next_node_number()
                with without_modes(), outside_transforms(), torch.inference_mode(False):
                    base = base_of(tensor)
                    self._restore_whole(tensor if base is None else base, first_reader)

    def restore_held(self, *, is_in_block: bool) -> None:
        """Restore the private tensors that Python code can still reach, and stop tracking all private tensors.

        This is called at each edge of a checkpointed block, and at the end of the forward. The unreachable tensors stay
        channels-last, since only the backwards of safe operators will read them.

        Args:
            is_in_block: Whether the code that follows is inside a checkpointed block.
        """
        self.restore(held_by_python(entry.reference for entry in self._entries.values()))
        self._entries.clear()
        self._is_in_block = is_in_block

    def _restore_whole(self, whole: Tensor, first_reader: int) -> None:
        """Restore a tensor that is not a view, together with the parts that were split from it."""
        dependent = self._writes.dependent_on(whole)  # the kernel whose backward needs these values unchanged, if any
        old_storage = weakref.ref(whole.untyped_storage())
        entry = self._replace_memory(whole, with_usual_strides(whole.data), first_reader)
        for reference, dim, start in entry.parts:
            if (part := dereferenced(reference)) is not None:
                self._replace_memory(part, whole.data.narrow(dim, start, part.size(dim)), first_reader)

        if old_storage() is whole.untyped_storage():  # it had the usual strides already
            self._storages.pop(whole.data_ptr(), None)
        elif old_storage() is not None or self._is_in_block:
            # A node that has saved the tensor as its input sees the new memory. A node that has saved the tensor as its
            # result keeps the old memory, and would miss a later write. So writes to the new memory must be noticed.
            self._writes.rely_on(CHANNELS_LAST, whole)
        elif dependent is not None:
            self._writes.rely_on(dependent, whole)  # watch the new memory in place of the old

    def _replace_memory(self, tensor: Tensor, memory: Tensor, first_reader: int) -> _Entry:
        entry = self._entries.pop(id(tensor))
        if entry.node is not None:
            self._nodes.note_restored(entry.node, first_reader)
        tensor.data = memory
        return entry
