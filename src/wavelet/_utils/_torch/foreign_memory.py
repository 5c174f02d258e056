"""Tells whether an array may share a tensor's memory. Reads and writes through such an array pass no call of torch's.

Torch marks memory as not resizable both when it borrows it, as in ``torch.from_numpy``, and when it lends it to NumPy.
But loaded weights have that mark too, and the mark outlasts the array, so it does not decide by itself.
"""

import ctypes
import re
import sys
import weakref
from collections.abc import Collection
from pathlib import Path

from torch import Tensor, UntypedStorage

from wavelet._utils._torch.copy_on_write import address_of, end_sharing
from wavelet._utils._torch.tensors import is_only_user_of_storage, is_plain_memory

_PRIVATE_FILE_MAPPING = re.compile(rb"^(\w+)-(\w+) r..p 0+ \S+ \d+ +/", re.MULTILINE)
"""A line of ``/proc/self/maps`` for memory that holds a file from its start."""
_CHECKPOINT_START = re.compile(rb"PK\x03\x04|.{4}\0{4}\{", re.DOTALL)
"""How the files of ``torch.save`` and of safetensors begin. A NumPy array may own the mapping of any other file."""
_START_BYTES = 9
"""The most that this pattern reads."""
_is_borrowed: weakref.WeakKeyDictionary[UntypedStorage, bool] = weakref.WeakKeyDictionary()


def has_borrowed_memory(tensor: Tensor) -> bool:
    """Return whether a dense CPU tensor's memory belongs to another object, such as a NumPy array or a buffer."""
    storage = tensor.untyped_storage()
    if storage.resizable() or storage.is_shared() or not tensor.numel():
        return False
    if storage not in _is_borrowed:
        _is_borrowed[storage] = not _is_from_allocator(tensor) and not _is_in_mapped_checkpoint(tensor)
    return _is_borrowed[storage]


def may_share_with_array(tensor: Tensor) -> bool:
    """Return whether a tensor was made from an array, or an array that was made from it may still live."""
    if not is_plain_memory(tensor) or tensor.untyped_storage().resizable():
        return False
    return not is_only_user_of_storage(tensor) or has_borrowed_memory(tensor)  # An array holds a tensor of its own.


def _is_from_allocator(tensor: Tensor) -> bool:
    """Torch can make a lazy clone only of memory that it has allocated. The memory does not move."""
    try:
        tensor.detach()._lazy_clone()
    except RuntimeError:
        return False
    end_sharing(tensor)
    return True


def _is_in_mapped_checkpoint(tensor: Tensor) -> bool:
    """Only Linux lists the mappings, so a weight counts as borrowed elsewhere."""
    return sys.platform == "linux" and bool(privately_mapped_checkpoints([address_of(tensor)]))


def privately_mapped_checkpoints(addresses: Collection[int]) -> list[tuple[int, int]]:
    """Return the address range of each privately mapped checkpoint that holds one of these addresses.

    psutil would count every page, which takes 20 times as long.
    """
    mappings = _PRIVATE_FILE_MAPPING.findall(Path("/proc/self/maps").read_bytes())
    spans = [(int(start, 16), int(end, 16)) for start, end in mappings]
    return [
        (start, end)
        for start, end in spans
        if any(start <= address < end for address in addresses)
        and _CHECKPOINT_START.match(ctypes.string_at(start, _START_BYTES))  # the file may have been deleted
    ]
