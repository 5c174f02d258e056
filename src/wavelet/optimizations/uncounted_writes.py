"""Detects writes that bypass autograd's version counter, and would make a kernel's backward differ from torch's.

For example, after ``y = relu(bn(x))`` and ``y.data.sub_(1)``, torch's backward reads the new values of ``y``, whereas
ours has kept one bit for each of the old ones. A counted write needs no such care, since it makes torch's backward
raise.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.tensors import is_only_user_of_storage, is_plain_memory, version_of, without_dispatch_modes
from wavelet.decisions.refusal import Feature

_ASSIGN_DATA: Callable[..., None] = Tensor.data.__set__  # type: ignore[attr-defined]
UNCOUNTED_ACCESS = frozenset(
    {
        *(Tensor.data.__get__, _ASSIGN_DATA),  # type: ignore[attr-defined]
        *(Tensor.numpy, Tensor.__array__, Tensor.__dlpack__, Tensor.data_ptr, Tensor.untyped_storage, Tensor.storage),
    }
)
"""The ways to a tensor's memory that bypass its version counter."""


class _Watched(NamedTuple):
    """A tensor with its version and all bytes of its storage, from before any uncounted write."""

    tensor: Tensor
    version: int
    contents: Tensor


class UncountedWrites:
    """Copies an activation that a kernel relies on when the forward gets at its memory, and compares it afterwards.

    A fast kernel is named by its `Feature`, so that the batch can be repeated without a kernel whose activation was
    written.
    """

    def __init__(self) -> None:
        self._dependents: WeakKeyDictionary[UntypedStorage, Feature] = WeakKeyDictionary()
        self._accessed: WeakSet[UntypedStorage] = WeakSet()
        self._watched: dict[UntypedStorage, _Watched] = {}
        self._spoiled: Feature | None = None

    def rely_on(self, kernel: Feature, *tensors: Tensor) -> None:
        """Note that a kernel's backward is the plain loop's only if these tensors keep their values."""
        for tensor in tensors:
            storage = tensor.untyped_storage()
            self._dependents[storage] = kernel
            if storage in self._accessed and not is_only_user_of_storage(tensor):  # an earlier alias is still there
                self._copy(tensor)

    def dependent_on(self, tensor: Tensor) -> Feature | None:
        """Return the kernel that relies on a tensor's memory, if any does."""
        return self._dependents.get(tensor.untyped_storage()) if is_plain_memory(tensor) else None

    def watch(self, access: Any, tensor: Tensor) -> None:
        """Prepare for a function of `UNCOUNTED_ACCESS`."""
        if is_plain_memory(tensor):
            self._accessed.add(tensor.untyped_storage())
        kernel = self.dependent_on(tensor)
        if kernel is None:
            return
        if access == _ASSIGN_DATA:
            self._spoiled = kernel
        else:
            self._copy(tensor)

    def spoiled_kernel(self) -> Feature | None:
        """Stop watching, and return a kernel that relies on memory which has changed."""
        while self._watched:
            storage, (tensor, version, contents) = self._watched.popitem()
            with without_dispatch_modes():
                if version_of(tensor) == version and not torch.equal(_bytes_of(storage), contents):
                    self._spoiled = self._dependents[storage]
        return self._spoiled

    def _copy(self, tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        if storage not in self._watched:
            with without_dispatch_modes():
                self._watched[storage] = _Watched(tensor, version_of(tensor), _bytes_of(storage).clone())


def _bytes_of(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage)
