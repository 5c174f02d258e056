"""Distinguishes the tensors that Python code holds from tensors that only an autograd graph keeps alive."""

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
    """Return a tensor's Python reference count: 0 if it is dead, and ``sys.maxsize`` unless torch holds it too."""
    tensor = dereferenced(reference)
    if tensor is None:
        return 0
    return sys.getrefcount(tensor) if tensor._use_count() > 1 else sys.maxsize  # type: ignore[attr-defined]


@cache
def _count_if_only_torch_holds() -> int:
    """Measure `_count` on a gradient that only torch holds, since the result depends on torch's version."""
    with without_dispatch_modes(), outside_transforms(), torch.inference_mode(False):
        owner = torch.zeros((), device="cpu")
        owner.grad = torch.zeros_like(owner)
        return _count(weakref.ref(owner.grad))
