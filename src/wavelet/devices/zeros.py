"""Large tensors of zeros of which few rows are ever written, such as the gradient of an embedding table."""

import ctypes
import mmap
import sys
import weakref
from contextlib import suppress

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.tensors import is_only_user_of_storage
from wavelet.devices.allocator import pool_in_use

_spare_gradients = WeakIdKeyDictionary()
"""Recycled gradient buffers, keyed by their weights. They are all zero, and nothing else refers to their memory."""


def unwritten_zeros_like(tensor: Tensor) -> Tensor:
    """Return contiguous zeros on the CPU. On Linux a page of them takes no memory until it is written."""
    pages = mmap.mmap(-1, tensor.nbytes, access=mmap.ACCESS_COPY)
    with suppress(AttributeError, OSError):  # the system may have no huge pages, of which one row would fill 2 MiB
        pages.madvise(mmap.MADV_NOHUGEPAGE)
    return torch.frombuffer(pages, dtype=tensor.dtype).view(tensor.shape).data  # ``.data`` does not count as a view


def resizable_zeros_like(tensor: Tensor) -> Tensor:
    """Like `unwritten_zeros_like`, for tensors that the user keeps. Torch can only resize memory from its allocator."""
    return release_as_zeros_(torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu"))


def release_as_zeros_(zeros: Tensor) -> Tensor:
    """Fill a contiguous tensor on the CPU with zeros. On Linux its pages take no memory until they are written."""
    first = -zeros.data_ptr() % mmap.PAGESIZE  # other tensors may share the pages at both ends
    length = (zeros.nbytes - first) // mmap.PAGESIZE * mmap.PAGESIZE
    if sys.platform != "linux" or length <= 0:
        return zeros.zero_()

    madvise = ctypes.CDLL(None).madvise
    pages = ctypes.c_void_p(zeros.data_ptr() + first), ctypes.c_size_t(length)
    madvise(*pages, mmap.MADV_NOHUGEPAGE)
    madvise(*pages, mmap.MADV_DONTNEED)
    if pool_in_use():  # the pool will reuse these addresses for activations
        weakref.finalize(zeros.untyped_storage(), madvise, *pages, mmap.MADV_HUGEPAGE)

    as_bytes = zeros.view(-1).view(torch.uint8)
    as_bytes[:first] = 0
    as_bytes[first + length :] = 0
    if as_bytes.amax():  # the system keeps the contents of locked and of shared pages
        zeros.zero_()
    return zeros


def zero_gradient_for(weight: Tensor) -> Tensor:
    """Return zeros shaped like a weight. A buffer from `recycle_gradient` is reused, and needs no clearing."""
    spare: Tensor | None = _spare_gradients.pop(weight, None)
    if spare is None or (spare.shape, spare.stride(), spare.dtype) != (weight.shape, weight.stride(), weight.dtype):
        return torch.zeros_like(weight)
    return spare


def recycle_gradient(weight: Tensor, rows: Tensor) -> None:
    """Set ``weight.grad`` to None, and keep a zeroed buffer for the next one. It must be zero outside ``rows``."""
    assert weight.grad is not None
    gradient = weight.grad.data
    weight.grad = None
    is_from_allocator = gradient.untyped_storage().resizable()  # so all of it is resident
    if is_from_allocator or not is_only_user_of_storage(gradient):
        _spare_gradients[weight] = unwritten_zeros_like(weight)
    else:
        _spare_gradients[weight] = gradient.index_fill_(0, rows, 0)


def drop_spare_gradient(weight: Tensor) -> None:
    """Free what `recycle_gradient` has kept."""
    _spare_gradients.pop(weight, None)
