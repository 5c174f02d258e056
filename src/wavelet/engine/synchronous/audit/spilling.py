"""Keeping the activations of a forward in a temporary file, or in the host's memory if they are on a GPU.

The file has no name, so nothing is left behind even if the process is killed.
"""

from __future__ import annotations

import ctypes
import tempfile
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import IO, Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.autograd import not_a_users_hook
from wavelet._utils._torch.tensors import has_storage, storage_id, version_of, without_dispatch_modes

MIN_SPILLED_BYTES = 2**18
"""Smaller activations stay in memory. Together they are a small part, and each costs two system calls."""


class _InFile(NamedTuple):
    """Where a tensor's storage is in the file, and how the tensor views it."""

    start: int
    size: int
    dtype: torch.dtype
    view: tuple[Any, ...]


class _OnHost(NamedTuple):
    copy: Tensor
    device: torch.device


@contextmanager
def spilling(resting: Iterable[Tensor]) -> Iterator[None]:
    """Surround a forward and its backward. The ``resting`` tensors, such as weights, are in memory anyway.

    Raises:
        OSError: the disk is full.
    """
    with tempfile.TemporaryFile() as file:
        spill = _Spill(file, {storage_id(tensor) for tensor in resting if has_storage(tensor)})
        with torch.autograd.graph.saved_tensors_hooks(spill.pack, spill.unpack):
            yield


class _Spill:
    def __init__(self, file: IO[bytes], resting: set[int]) -> None:
        self._file: Any = file
        self._resting = resting
        self._end = 0
        # Several operators may save one storage. For each, this has its version and where it was then written.
        self._written: weakref.WeakKeyDictionary[UntypedStorage, tuple[int, int]] = weakref.WeakKeyDictionary()

    @not_a_users_hook
    def pack(self, tensor: Tensor) -> Tensor | _InFile | _OnHost:
        with without_dispatch_modes():
            if not self._is_spilled(tensor):
                return tensor.detach()
            if not tensor.is_cpu:
                return _OnHost(tensor.detach().cpu(), tensor.device)
            view = tensor.storage_offset(), tensor.shape, tensor.stride()
            return _InFile(self._write(tensor), tensor.untyped_storage().nbytes(), tensor.dtype, view)

    def unpack(self, packed: Tensor | _InFile | _OnHost) -> Tensor:
        if isinstance(packed, Tensor):
            return packed
        with without_dispatch_modes():
            if isinstance(packed, _OnHost):
                return packed.copy.to(packed.device)
            storage = torch.empty(packed.size, dtype=torch.uint8, device="cpu").untyped_storage()
            self._file.seek(packed.start)
            self._file.readinto(_memory_of(storage))
            return torch.empty(0, dtype=packed.dtype, device="cpu").set_(storage, *packed.view)

    def _is_spilled(self, tensor: Tensor) -> bool:
        is_dense = type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_nested
        if not is_dense or tensor.is_conj() or tensor.is_neg():  # those two flags are not in the storage
            return False
        return storage_id(tensor) not in self._resting and tensor.untyped_storage().nbytes() >= MIN_SPILLED_BYTES

    def _write(self, tensor: Tensor) -> int:
        """Write a tensor's storage unless the file has it as it is now, and return where it starts."""
        storage = tensor.untyped_storage()
        version, start = self._written.get(storage, (None, 0))
        if version != version_of(tensor):
            start = self._end
            self._file.seek(start)
            self._end += self._file.write(_memory_of(storage))
            self._file.flush()  # so that a full disk shows here, and not in the backward
            self._written[storage] = version_of(tensor), start
        return start


def _memory_of(storage: UntypedStorage) -> Any:
    return (ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr())
