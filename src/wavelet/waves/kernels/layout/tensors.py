"""The tensors that have our layout, and giving them the plain loop's strides back."""

from __future__ import annotations

import weakref
from collections.abc import Iterable

import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.interception import outside_transforms, without_modes
from wavelet._utils._torch.references import held_by_python
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.waves.kernels.layout.nodes import PrivateNodes
from wavelet.waves.kernels.layout.strides import has_usual_strides, with_usual_strides
from wavelet.waves.ledger import CHANNELS_LAST
from wavelet.waves.uncounted_writes import UncountedWrites


class PrivateTensors:
    """Knows those of one forward, and keeps none of them alive.

    Each has the usual strides in the plain loop. None has a view or an alias, since making one restores it first. So
    its memory can be replaced, and all later aliasing is the plain loop's.
    """

    def __init__(self, nodes: PrivateNodes, writes: UncountedWrites) -> None:
        self._nodes = nodes
        self._writes = writes
        self._references: dict[int, weakref.ref[Tensor]] = {}  # by the ids of the tensors
        # The memory that they have or have had, by its address, since DLPack gives it another storage.
        self._storages: weakref.WeakValueDictionary[int, UntypedStorage] = weakref.WeakValueDictionary()
        self._is_in_block = False  # a checkpointed one, whose operators save their tensors only later

    def __contains__(self, tensor: object) -> bool:
        reference = self._references.get(id(tensor))
        return reference is not None and reference() is tensor

    def others_among(self, tensors: Iterable[Tensor]) -> list[Tensor]:
        """Return those that are not private. Most are weights, for which the first test saves a call."""
        return [tensor for tensor in tensors if id(tensor) not in self._references or tensor not in self]

    def add(self, tensor: Tensor) -> None:
        """Note the result of a safe operator."""
        self._references[id(tensor)] = weakref.ref(tensor)
        self._storages[tensor.data_ptr()] = tensor.untyped_storage()

    def is_alias(self, other: Tensor) -> bool:
        """Whether a tensor that is not private has our layout all the same, as ``Variable(private)`` does."""
        return is_plain_memory(other) and other.numel() > 0 and other.untyped_storage().data_ptr() in self._storages

    def restore(self, tensors: Iterable[Tensor]) -> None:
        """Give the private ones among some tensors the usual strides, in place."""
        for tensor in tensors:
            if tensor in self:
                del self._references[id(tensor)]
                with without_modes():
                    self._nodes.note_restored(tensor)
                    self._replace_memory(tensor)

    def restore_held(self, *, is_in_block: bool) -> None:
        """Restore all that Python code can still reach, for `Kernel.release`. Only safe backwards read the others."""
        self.restore(held_by_python(self._references.values()))
        self._references.clear()
        self._is_in_block = is_in_block

    def _replace_memory(self, tensor: Tensor) -> None:
        if has_usual_strides(tensor):
            self._storages.pop(tensor.data_ptr(), None)
            return
        dependent = self._writes.dependent_on(tensor)
        old_storage = weakref.ref(tensor.untyped_storage())
        with outside_transforms(), torch.inference_mode(False):
            tensor.data = with_usual_strides(tensor.data)
        # A node that has saved its input follows the tensor, but one that has saved its result keeps the old memory.
        if old_storage() is not None or self._is_in_block:
            dependent = CHANNELS_LAST
        if dependent is not None:
            self._writes.rely_on(dependent, tensor)
