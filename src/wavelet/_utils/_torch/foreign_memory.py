"""Tells whether an array may share a tensor's memory. Reads and writes through such an array pass no call of torch's.

Torch marks memory as not resizable both when it borrows it, as in ``torch.from_numpy``, and when it lends it to NumPy.
But loaded weights have that mark too, and the mark outlasts the array, so it does not decide by itself.
"""

import ctypes
import re
import weakref
from contextlib import suppress
from pathlib import Path

from torch import Tensor, UntypedStorage

from wavelet._utils._torch.copy_on_write import address_of, end_sharing
from wavelet._utils._torch.tensors import is_only_user_of_storage, is_plain_memory

_PRIVATE_FILE_MAPPING = re.compile(rb"^(\w+)-(\w+) r..p 0+ \S+ \d+ +/", re.MULTILINE)
"""A line of ``/proc/self/maps`` for memory that holds a file from its start."""
_CHECKPOINT_START = re.compile(rb"PK\x03\x04|.{4}\0{4}\{", re.DOTALL)
"""How the files of ``torch.save`` and of safetensors begin."""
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
    address = address_of(tensor)
    with suppress(OSError):
        for span in _PRIVATE_FILE_MAPPING.findall(Path("/proc/self/maps").read_bytes()):
            start, end = (int(bound, 16) for bound in span)
            if start <= address < end:
                return _CHECKPOINT_START.match(ctypes.string_at(start, _START_BYTES)) is not None
    return False
