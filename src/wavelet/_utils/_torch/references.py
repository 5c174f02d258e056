"""Telling the tensors that Python code holds from those that only a graph keeps alive."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterable
from functools import cache

import torch
from torch import Tensor

from wavelet._utils._torch.interception import outside_transforms, without_modes
from wavelet._utils._torch.tensors import without_dispatch_modes


def held_by_python(references: Iterable[weakref.ref[Tensor]]) -> list[Tensor]:
    """Return the tensors to which a variable, a container or an attribute refers."""
    with without_modes():
        held = [reference() for reference in references if _count(reference) > _count_if_only_torch_holds()]
    return [tensor for tensor in held if tensor is not None]


def dereferenced(reference: weakref.ref[Tensor]) -> Tensor | None:
    """Return the tensor. If only torch has held it, older versions must be told that Python has it again."""
    tensor = reference()
    if tensor is not None:
        tensor._fix_weakref()  # type: ignore[attr-defined]
    return tensor


def _count(reference: weakref.ref[Tensor]) -> int:
    """Return the Python references to a tensor that torch holds too, and the most possible for any other live one."""
    tensor = dereferenced(reference)
    if tensor is None:
        return 0
    return sys.getrefcount(tensor) if tensor._use_count() > 1 else sys.maxsize  # type: ignore[attr-defined]


@cache
def _count_if_only_torch_holds() -> int:
    """Whether torch's own reference counts depends on its version, so a gradient serves for comparison."""
    with without_dispatch_modes(), outside_transforms(), torch.inference_mode(False):
        owner = torch.zeros((), device="cpu")
        owner.grad = torch.zeros_like(owner)
        return _count(weakref.ref(owner.grad))
