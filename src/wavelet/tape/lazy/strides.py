"""The strides that a lazy tensor has in the plain loop. They decide which views are valid, and what is an alias."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import torch
from torch import Tensor

Strides = tuple[int, ...] | None
"""`CONTIGUOUS`, other strides, or None if they are not known. Those of dimensions of size 1 mean nothing."""
CONTIGUOUS: Final[tuple[int, ...]] = ()
remembered = lru_cache(maxsize=1024)
"""Caches a function of shapes and strides. All layers of a forward ask the same few dozen questions."""


def strides_of(tensor: Tensor) -> tuple[int, ...]:
    """Return the strides of an ordinary tensor."""
    return CONTIGUOUS if tensor.is_contiguous() else tensor.stride()


def has_usual_order(shape: Sequence[int], strides: Strides) -> bool:
    """Whether elementwise results of a tensor are contiguous, as for a contiguous one, its slices and expansions."""
    if not strides:
        return strides is not None
    steps = [stride for size, stride in zip(shape, strides, strict=True) if stride and size != 1]
    return steps == sorted(steps, reverse=True)


def is_expanded(shape: Sequence[int], strides: Strides) -> bool:
    """Whether several elements are known to share their memory."""
    return any(stride == 0 and size > 1 for size, stride in zip(shape, strides or (), strict=False))


def without_gaps(shape: Sequence[int], strides: Strides) -> Strides:
    """Return the strides of a copy that keeps the order of the dimensions in memory, as ``clone`` makes it."""
    if is_expanded(shape, strides):  # torch may then order the dimensions by the strides of those of size 1
        return CONTIGUOUS if has_usual_order(shape, strides) and 1 not in shape else None
    if has_usual_order(shape, strides):
        return CONTIGUOUS
    if strides is None:
        return None
    dense, step = [0] * len(shape), 1
    for dim in _innermost_first(shape, strides):
        dense[dim] = step
        step *= shape[dim]
    return tuple(dense)


def is_dense(shape: Sequence[int], strides: Strides) -> bool:
    """Whether the strides are known to have neither gaps nor expansions."""
    return strides is not None and without_gaps(shape, strides) == strides


def _innermost_first(shape: Sequence[int], strides: tuple[int, ...]) -> list[int]:
    """Order the dimensions as in memory. One of size 1 has the stride of the next outer one."""
    return sorted(range(len(shape)), key=lambda dim: (strides[dim], shape[dim]))


def on_meta_device(shape: Sequence[int], strides: Strides) -> Tensor:
    """Return a tensor without values, on which a view operator shows its geometry or its error.

    Unknown strides get a gap after every dimension. A view of such a tensor is valid for any strides.
    """
    if strides == CONTIGUOUS:
        return torch.empty(shape, device="meta")
    if strides is None:
        strides = torch.empty([size + 1 for size in shape], device="meta").stride()
    return torch.empty_strided(shape, strides, device="meta")


def copy_with_strides(values: Tensor, strides: tuple[int, ...]) -> Tensor:
    """Return a copy that has exactly these strides, with their gaps and expansions."""
    if strides == CONTIGUOUS:
        return values.clone(memory_format=torch.contiguous_format)
    copy = values.new_empty_strided(values.shape, strides)
    distinct = tuple(slice(None) if stride else slice(1) for stride in strides)
    copy[distinct] = values[distinct]
    return copy


def laid_out(values: Tensor, strides: Strides) -> Tensor:
    """Return the values with these strides, which must have no gaps. Unknown strides count as contiguous."""
    if not strides:
        return values.contiguous()
    if values.stride() == strides:
        return values
    order = _innermost_first(values.shape, strides)[::-1]
    return values.permute(order).contiguous().permute([order.index(dim) for dim in range(values.dim())])
