"""Offloads an audit's tensors to a temporary file, or to the host's memory if they are on a GPU.

A backward reads what a saved tensor's storage holds by then, and autograd does not notice every write in between. A
GRU, for example, saves its first gate and then computes the second in the same storage. So a storage is moved only once
no other tensor uses it. Its values are final then, and moving it earlier would free no memory anyway.

The file has no name, so nothing is left behind even if the process is killed.
"""

from __future__ import annotations

import ctypes
import errno
import shutil
import tempfile
import weakref
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage, nn

from wavelet._utils._torch.autograd import not_a_users_hook
from wavelet._utils._torch.interception import saved_tensor_hooks, without_modes
from wavelet._utils._torch.tensors import (
    has_storage,
    is_only_user_of_storage,
    lacks_memory,
    storage_id,
    without_dispatch_modes,
)
from wavelet.devices.available_memory import available_bytes

MIN_SPILLED_BYTES = 2**16
"""Smaller tensors stay in memory. Together they are a small part, and each costs two system calls."""
_PART_OF_DISK = 0.5
"""The share of the free disk space that may be used, so that other programs can still write."""
_PART_OF_HOST = 0.5
"""The usable share of the host's free memory. A GPU may have more, and Linux kills a process that takes too much."""
_IN_MEMORY = ("tmpfs", "ramfs")
_ON_DISK = "/var/tmp"
"""Linux keeps this folder on a disk even where it has ``/tmp`` in memory."""


@dataclass(eq=False)
class _Contents:
    """The bytes of a storage from ``device``. They are in a flat ``tensor``, or else at ``start`` in the file."""

    tensor: Tensor | None
    device: torch.device
    size: int
    start: int = 0

    def take(self) -> Tensor:
        """Return the tensor, and hold it no longer."""
        flat, self.tensor = self.tensor, None
        assert flat is not None
        return flat

    def note_place(self, *, tensor: Tensor | None = None, start: int = 0) -> None:
        """Remember where the bytes have been moved."""
        self.tensor = tensor
        self.start = start


class _View(NamedTuple):
    """How a tensor views its storage. CUDA's attention needs the strides of its mask."""

    contents: _Contents
    dtype: torch.dtype
    geometry: tuple[Any, ...]


Packed = Tensor | _View


class Spill:
    """Offloads tensors to one temporary file, made at the first write, or to a limited part of the host's memory.

    Args:
        resting: Tensors that stay in memory anyway, such as weights, and so are not offloaded.
        may_fill_gpu: Whether a tensor stays on its GPU if the host has no room for it.

    Attributes:
        largest: The bytes of the largest storage that has been packed.
    """

    def __init__(self, resting: Iterable[Tensor] = (), *, may_fill_gpu: bool) -> None:
        self._may_fill_gpu = may_fill_gpu
        self._resting = {storage_id(tensor) for tensor in resting if has_storage(tensor)}
        self._file: Any = None
        self._capacity = 0
        self._end = 0
        self.largest = 0
        self._room_on_host: float | None = None  # known from the first copy on
        self._failure: OSError | None = None
        # By the id of the storage, which several operators may save. The graph drops an entry by freeing it.
        self._unmoved: weakref.WeakValueDictionary[int, _Contents] = weakref.WeakValueDictionary()

    def of_activations(self) -> AbstractContextManager[Any]:
        """Return a context that offloads the tensors that a forward saves.

        The user's own saved-tensor hooks stay in charge, since they may change the values.
        """
        if saved_tensor_hooks() is not None:
            return nullcontext()
        return torch.autograd.graph.saved_tensors_hooks(self.pack, self.unpack)

    @not_a_users_hook
    def pack(self, tensor: Tensor) -> Packed:
        """Return what `unpack` needs. A lack of room shows only in `require_complete`, so the forward can finish."""
        with without_modes(), without_dispatch_modes():
            self._move_unused()
            if isinstance(tensor, nn.Parameter):  # a backward reads the ``.data`` that it has by then
                return tensor
            if not self._is_spilled(tensor):
                return tensor.detach()
            contents = self._unmoved.get(storage_id(tensor))
            if contents is None:
                flat = _tensor_on(tensor.untyped_storage(), torch.uint8, tensor.device)
                contents = self._unmoved[storage_id(tensor)] = _Contents(flat, tensor.device, len(flat))
                self.largest = max(self.largest, len(flat))
            return _View(contents, tensor.dtype, (tensor.storage_offset(), tensor.shape, tensor.stride()))

    def unpack(self, packed: Packed) -> Tensor:
        """Return the tensor again."""
        with without_modes(), without_dispatch_modes():
            self._move_unused()
            if isinstance(packed, Tensor):
                return packed
            self.require_complete()
            contents = packed.contents
            flat = self._read(contents) if contents.tensor is None else contents.tensor.to(contents.device)
            return _tensor_on(flat.untyped_storage(), packed.dtype, contents.device, *packed.geometry)

    def move_all(self) -> None:
        """Move the packed tensors with the values that they have now, even those that are still in use."""
        with without_modes(), without_dispatch_modes():
            for contents in list(self._unmoved.values()):
                self._move(contents)

    def require_complete(self) -> None:
        """Raise an `OSError` if any tensor could not be kept."""
        if self._failure is not None:
            raise OSError(*self._failure.args)

    def close(self) -> None:
        """Delete the file."""
        if self._file is not None:
            _close(self._file)

    def _is_spilled(self, tensor: Tensor) -> bool:
        is_dense = type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_nested
        if not is_dense or lacks_memory(tensor):
            return False
        if tensor.is_conj() or tensor.is_neg():  # those two flags are not in the storage
            return False
        return storage_id(tensor) not in self._resting and tensor.untyped_storage().nbytes() >= MIN_SPILLED_BYTES

    def _move_unused(self) -> None:
        for contents in list(self._unmoved.values()):
            assert contents.tensor is not None
            if is_only_user_of_storage(contents.tensor):
                self._move(contents)

    def _move(self, contents: _Contents) -> None:
        """After a failure the values are dropped, and `unpack` raises before it reads them."""
        flat = contents.take()
        del self._unmoved[storage_id(flat)]
        if self._failure is not None:
            return
        try:
            if flat.is_cpu:
                contents.note_place(start=self._end)
                self._append(flat.untyped_storage())
            else:
                contents.note_place(tensor=self._offloaded(flat))
        except OSError as error:
            self._failure = error.with_traceback(None)

    def _offloaded(self, flat: Tensor) -> Tensor:
        """Return a copy on the host of a GPU's tensor, or the tensor itself if the host has no room."""
        if self._room_on_host is None:
            self._room_on_host = _PART_OF_HOST * available_bytes(torch.device("cpu"))
        self._room_on_host -= flat.nbytes
        if self._room_on_host >= 0:
            return flat.cpu()
        if self._may_fill_gpu:
            return flat
        raise OSError(errno.ENOMEM, "The host has too little free memory")

    def _read(self, contents: _Contents) -> Tensor:
        flat = torch.empty(contents.size, dtype=torch.uint8, device="cpu")
        self._file.seek(contents.start)
        self._file.readinto(_memory_of(flat.untyped_storage()))
        return flat

    def _append(self, storage: UntypedStorage) -> None:
        if self._file is None:
            folder = _folder_on_disk(tempfile.gettempdir())
            self._capacity = int(_PART_OF_DISK * shutil.disk_usage(folder).free)
            self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
            weakref.finalize(self, _close, self._file)
        if self._end + storage.nbytes() > self._capacity:
            raise OSError(errno.ENOSPC, "The temporary folder has too little free space")
        self._file.seek(self._end)
        self._end += self._file.write(_memory_of(storage))
        self._file.flush()  # so that a full disk shows here


def _tensor_on(storage: UntypedStorage, dtype: torch.dtype, device: torch.device, *geometry: Any) -> Tensor:
    """Return a tensor on a storage. ``geometry`` is its offset, shape and strides; by default it spans the storage."""
    return torch.empty(0, dtype=dtype, device=device).set_(storage, *geometry)


def _close(file: Any) -> None:
    with suppress(OSError):  # closing tries to write again what a full disk has refused
        file.close()


@cache
def _folder_on_disk(usual: str) -> str:
    """Return a temporary folder whose files take no memory, or else the ``usual`` one."""
    if _file_system_of(usual) not in _IN_MEMORY or _file_system_of(_ON_DISK) in _IN_MEMORY:
        return usual
    try:
        tempfile.TemporaryFile(dir=_ON_DISK).close()
    except OSError:
        return usual
    return _ON_DISK


def _file_system_of(folder: str, mounts: Path = Path("/proc/self/mounts")) -> str:
    """Return the type of a folder's file system, or an empty string if it is unknown."""
    try:
        lines = mounts.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    types = {Path(point): kind for _, point, kind, *_ in map(str.split, lines)}
    path = Path(folder).resolve()
    return next((types[point] for point in (path, *path.parents) if point in types), "")


def _memory_of(storage: UntypedStorage) -> Any:
    return (ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr())
