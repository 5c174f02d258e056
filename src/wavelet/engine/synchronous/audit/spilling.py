"""Keeping tensors in a temporary file, or in the host's memory if they are on a GPU.

The file has no name, so nothing is left behind even if the process is killed.
"""

from __future__ import annotations

import ctypes
import errno
import math
import shutil
import tempfile
import weakref
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.autograd import not_a_users_hook
from wavelet._utils._torch.interception import saved_tensor_hooks, without_modes
from wavelet._utils._torch.tensors import has_storage, storage_id, version_of, without_dispatch_modes
from wavelet.waves.memory.available import available_bytes

MIN_SPILLED_BYTES = 2**16
"""Smaller tensors stay in memory. Together they are a small part, and each costs two system calls."""
_PART_OF_DISK = 0.5
"""Of its free space, so that other programs can still write."""
_PART_OF_HOST = 0.5
"""Of its free memory. A GPU may have more than its host, and Linux kills a process that takes too much."""
_IN_MEMORY = ("tmpfs", "ramfs")
_ON_DISK = "/var/tmp"
"""Linux keeps this folder on a disk even where it has ``/tmp`` in memory."""


class _InFile(NamedTuple):
    """Where a tensor's storage is in the file, and how the tensor views it."""

    start: int
    size: int
    dtype: torch.dtype
    view: tuple[Any, ...]


class _OnHost(NamedTuple):
    """A flat copy of a tensor's storage, and how the tensor views it. CUDA's attention needs its mask's strides."""

    copy: Tensor
    device: torch.device
    view: tuple[Any, ...]


Packed = Tensor | _InFile | _OnHost


class Spill:
    """One temporary file, which is made at the first write, and a limited part of the host's memory.

    Args:
        resting: tensors that are in memory anyway, such as weights.
        may_fill_gpu: whether a tensor stays on its GPU if the host has no room for it.
    """

    def __init__(self, resting: Iterable[Tensor] = (), *, may_fill_gpu: bool) -> None:
        self._may_fill_gpu = may_fill_gpu
        self._resting = {storage_id(tensor) for tensor in resting if has_storage(tensor)}
        self._file: Any = None
        self._capacity = 0
        self._end = 0
        self._room_on_host: float | None = None  # known from the first copy on
        self._failure: OSError | None = None
        # Several operators may save one storage. For each, this has its version and where it was then written.
        self._written: weakref.WeakKeyDictionary[UntypedStorage, tuple[int, int]] = weakref.WeakKeyDictionary()
        # The same for those on a GPU, with the copy on the host.
        self._copied: weakref.WeakKeyDictionary[UntypedStorage, tuple[int, Tensor]] = weakref.WeakKeyDictionary()

    def of_activations(self) -> AbstractContextManager[Any]:
        """Surround a forward. Hooks of the user's own stay in charge, since they may change the values."""
        if saved_tensor_hooks() is not None:
            return nullcontext()
        return torch.autograd.graph.saved_tensors_hooks(self.pack, self.unpack)

    @not_a_users_hook
    def pack(self, tensor: Tensor) -> Packed:
        """Return what `unpack` needs. A lack of room shows only in `require_complete`, so the forward can finish."""
        with without_modes(), without_dispatch_modes():
            if not self._is_spilled(tensor):
                return tensor.detach()
            view = tensor.storage_offset(), tensor.shape, tensor.stride()
            if not tensor.is_cpu:
                return self._offload(tensor, view)
            return _InFile(self._store(tensor), tensor.untyped_storage().nbytes(), tensor.dtype, view)

    def unpack(self, packed: Packed) -> Tensor:
        """Return the tensor again."""
        if isinstance(packed, Tensor):
            return packed
        self.require_complete()
        with without_modes(), without_dispatch_modes():
            if isinstance(packed, _OnHost):
                offset, shape, strides = packed.view
                return packed.copy.to(packed.device).as_strided(shape, strides, offset)
            storage = torch.empty(packed.size, dtype=torch.uint8, device="cpu").untyped_storage()
            self._file.seek(packed.start)
            self._file.readinto(_memory_of(storage))
            return torch.empty(0, dtype=packed.dtype, device="cpu").set_(storage, *packed.view)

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
        if not is_dense or tensor.is_conj() or tensor.is_neg():  # those two flags are not in the storage
            return False
        return storage_id(tensor) not in self._resting and tensor.untyped_storage().nbytes() >= MIN_SPILLED_BYTES

    def _offload(self, tensor: Tensor, view: tuple[Any, ...]) -> Packed:
        """Copy a tensor's storage from a GPU to the host, unless that has it as it is now, or has no room."""
        storage = tensor.untyped_storage()
        version, copy = self._copied.get(storage, (None, None))
        if copy is not None and version == version_of(tensor) and copy.dtype == tensor.dtype:
            return _OnHost(copy, tensor.device, view)
        if self._room_on_host is None:
            self._room_on_host = _PART_OF_HOST * _free_on_host()
        self._room_on_host -= storage.nbytes()
        if self._room_on_host >= 0:
            copy = tensor.detach().as_strided((storage.nbytes() // tensor.element_size(),), (1,), 0).cpu()
            self._copied[storage] = version_of(tensor), copy
            return _OnHost(copy, tensor.device, view)
        if self._may_fill_gpu:
            return tensor.detach()
        self._failure = OSError(errno.ENOMEM, "The host has too little free memory")
        return _OnHost(torch.empty(0, device="cpu"), tensor.device, view)  # `unpack` raises before it reads this

    def _store(self, tensor: Tensor) -> int:
        """Write a tensor's storage unless the file has it as it is now, and return where it starts."""
        storage = tensor.untyped_storage()
        version, start = self._written.get(storage, (None, 0))
        if version != version_of(tensor) and self._failure is None:
            start = self._end
            try:
                self._append(storage)
            except OSError as error:
                self._failure = error.with_traceback(None)
            self._written[storage] = version_of(tensor), start
        return start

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


def _free_on_host() -> float:
    try:
        return available_bytes(torch.device("cpu"))
    except ValueError:  # Only Linux tells. Elsewhere an allocation that fails makes the audit take fewer samples.
        return math.inf


def _close(file: Any) -> None:
    with suppress(OSError):  # it tries to write again what a full disk has refused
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
    """Return its type, or an empty string where the system does not tell."""
    try:
        lines = mounts.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    types = {Path(point): kind for _, point, kind, *_ in map(str.split, lines)}
    path = Path(folder).resolve()
    return next((types[point] for point in (path, *path.parents) if point in types), "")


def _memory_of(storage: UntypedStorage) -> Any:
    return (ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr())
