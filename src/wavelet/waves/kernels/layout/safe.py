"""The operators through which images keep our layout.

An operator may be listed if all of this holds, which `tests/waves/kernels/layout/test_safe.py` tries for each:

1. Its values and its gradients are the same in any layout, up to rounding. So are the random numbers that it draws.
2. It returns one tensor, which is new or its first operand itself, and never a view. `SPLITS` are the exception.
3. If all its operands have the usual layout, so has its result.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F


def _named(*names: str) -> set[Any]:
    """Return the functions and the methods that torch has under these names."""
    return {getattr(owner, name) for name in names for owner in (torch, Tensor) if callable(getattr(owner, name, None))}


def _also_in_place(*names: str) -> set[Any]:
    return _named(*names, *(f"{name}_" for name in names))


SUMS = frozenset(
    {
        *(torch.conv2d, torch.conv_transpose2d, F.batch_norm, F.group_norm),
        *(F.avg_pool2d, F.adaptive_avg_pool2d, F.interpolate, *_named("mean", "sum")),
    }
)
"""These add in another order, so an audit compares each of their results."""

COMBINING = frozenset(_named("add", "sub", "mul", "div", "cat", "concat"))
"""Any of their operands may have our layout. For all others the first one must, since it may be the result."""

SPLITS = frozenset(_named("chunk", "split"))
"""They return views. Autograd allows no write to those or their base, so it never looks at their strides."""

SAFE = frozenset(
    {
        *SUMS,
        *COMBINING,
        *SPLITS,
        *(F.relu, F.relu6, F.hardtanh, F.leaky_relu, F.elu, F.silu, F.gelu, F.mish, F.hardswish, F.hardsigmoid),
        *(F.softplus, torch.prelu, *_also_in_place("relu", "sigmoid", "tanh", "clamp")),
        *_named("add_", "sub_", "mul_", "div_", "neg", "abs", "square", "sqrt", "rsqrt", "pow", "__pow__", "__rsub__"),
        *(F.max_pool2d, F.pad, torch.pixel_shuffle, F.dropout, F.dropout2d),
        *_named("clone", "to", "float", "type_as"),
    }
)
"""Torch's own dropout and normalizations are safe only in some calls, for which `ChannelsLast` has handlers."""


def is_safe_call(func: Any, kwargs: dict[str, Any]) -> bool:
    """Whether an operator is listed, and has no option that changes where or how it stores its result."""
    if func not in SAFE or "out" in kwargs or "memory_format" in kwargs:
        return False
    return func is not F.pad or kwargs.get("mode") != "circular"  # which writes to views of its result
