"""Converts between a DTensor and this rank's local shard of it."""

from typing import Any

import torch
from torch import Tensor


def local(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a DTensor, without copying it. Any other tensor is returned unchanged."""
    if not hasattr(type(tensor), "to_local"):
        return tensor
    with torch.no_grad():
        part: Tensor = tensor.to_local().detach()  # type: ignore[attr-defined]
    return part


def spread(part: Tensor, like: Any) -> Tensor:
    """Wrap a local shard as a DTensor distributed like ``like``, or return it as is if ``like`` has no such shard."""
    if hasattr(type(part), "to_local"):  # earlier releases saved the state of a tensor-parallel model as DTensors
        return part
    if not hasattr(type(like), "to_local") or part.shape != local(like).shape:
        return part
    whole: Tensor = type(like).from_local(
        part, like.device_mesh, like.placements, run_check=False, shape=like.shape, stride=like.stride()
    )
    return whole
