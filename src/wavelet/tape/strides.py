"""The strides that a lazy tensor has in the plain loop. They decide which views are valid, and what is an alias."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

Strides = tuple[int, ...] | None
"""`CONTIGUOUS`, other strides, or None if they are not known. Those of dimensions of size 1 mean nothing."""
CONTIGUOUS: Final[tuple[int, ...]] = ()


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
    if has_usual_order(shape, strides):
        return CONTIGUOUS
    if strides is None or is_expanded(shape, strides):
        return None
    dense, step = [0] * len(shape), 1
    for dim in sorted(range(len(shape)), key=strides.__getitem__):
        dense[dim] = step
        step *= shape[dim]
    return tuple(dense)


def on_meta_device(shape: Sequence[int], strides: Strides) -> Tensor:
    """Return a tensor without values, on which a view operator shows its geometry or its error.

    Unknown strides get a gap after every dimension. A view of such a tensor is valid for any strides.
    """
    if strides == CONTIGUOUS:
        return torch.empty(shape, device="meta")
    if strides is None:
        strides = torch.empty([size + 1 for size in shape], device="meta").stride()
    return torch.empty_strided(shape, strides, device="meta")


def laid_out(values: Tensor, strides: Strides) -> Tensor:
    """Return the values with these strides, which must have no gaps. Unknown strides count as contiguous."""
    if not strides:
        return values.contiguous()
    if values.stride() == strides:
        return values
    order = sorted(range(values.dim()), key=strides.__getitem__, reverse=True)
    return values.permute(order).contiguous().permute([order.index(dim) for dim in range(values.dim())])
