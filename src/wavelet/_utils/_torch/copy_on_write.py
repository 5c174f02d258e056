"""Clones that share their memory until either side is written, and addresses that do not cause that copy."""

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.addresses import has_known_address
from wavelet._utils._torch.patches import lend_attribute


def address_of(tensor: Tensor) -> int:
    """Return the address of a tensor's first element, for reading. ``data_ptr()`` would copy memory that is shared."""
    return int(torch._C._data_address(tensor) + tensor.storage_offset() * tensor.element_size())  # type: ignore[attr-defined]


def storage_id_of(tensor: Tensor) -> int:
    """Return what identifies a tensor's storage. A copy on write keeps that, and assigning to ``.data`` does not."""
    return int(torch._C._storage_address(tensor))  # type: ignore[attr-defined]


def num_other_users(tensor: Tensor) -> int:
    """Return how many other tensors share a tensor's storage. The base of a view does not count."""
    storage = tensor.untyped_storage()
    num_own_users = 2 if tensor._base is None else 3  # the Python object of the storage counts too
    return torch._C._storage_Use_Count(storage._cdata) - num_own_users


def lazy_clone(tensor: Tensor) -> Tensor | None:
    """Return a clone that is copied only when either side is written; None if a write might go unnoticed.

    Torch notices a write when someone asks for a pointer. So memory that NumPy, DLPack, a mapped file or another
    process may already point to is unsuitable. Once it is marked as copy-on-write, no such pointer has been taken.
    A write moves the tensor, so one whose address the program knows is unsuitable too.
    """
    if not torch._C._is_cow_tensor(tensor):
        storage = tensor.untyped_storage()
        is_shared_with_processes = tensor.is_cpu and storage.is_shared()
        if not storage.resizable() or is_shared_with_processes or num_other_users(tensor) or has_known_address(tensor):
            return None
    try:
        return tensor._lazy_clone()
    except RuntimeError:  # torch cannot share the memory of an allocator that keeps a context beside each pointer
        return None


def lazy_clones_on_gpu(tensors: Sequence[Tensor]) -> list[Tensor] | None:
    """Return lazy clones without a graph, or None if torch cannot share one of the tensors.

    NumPy cannot point to a GPU's memory, and torch's own aliases share the storage that is marked.
    """
    try:
        with torch.no_grad():
            return list(map(Tensor._lazy_clone, tensors))
    except RuntimeError:
        return None


def end_sharing(tensor: Tensor) -> None:
    """Give a tensor memory that is its own again. This copies nothing unless a lazy clone still lives."""
    if torch._C._is_cow_tensor(tensor):
        tensor.data_ptr()


def make_resizing_safe(stack: ExitStack) -> None:
    """Let a storage end its sharing before it is resized, until ``stack`` closes. Torch fails at its next write."""
    original = UntypedStorage.resize_

    def resize_(storage: UntypedStorage, size: int) -> Any:
        if storage.device.type != "meta" and storage.resizable() and storage.nbytes():
            storage.data_ptr()
        return original(storage, size)

    lend_attribute(stack, UntypedStorage, "resize_", resize_)
