"""Lists the operators that may get channels-last activations where the plain loop has the usual layout.

An operator may be listed if all of this holds, which `tests/tape/images/test_operators.py` tries for each:

1. Its values and its gradients are the same in any layout, up to rounding. So are the random numbers that it draws.
2. It returns one tensor, which is new or its first operand itself, and never a view. `SPLITS` are the exception.
3. If all its operands have the usual layout, so has its result.

Torch breaks rule 1 for some arguments of a listed operator. `is_safe_call` rejects those calls, which then get the
usual layout.
"""

from collections.abc import Callable, Sequence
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
"""The operators that add in another order in channels-last, so an audit compares each of their results."""

COMBINING = frozenset(_named("add", "sub", "mul", "div", "cat", "concat"))
"""The operators whose channels-last operand may be in any position. In all others it must come first, since the first
operand may be the result."""

SPLITS = frozenset(_named("chunk", "split"))
"""The operators that return views. Autograd allows no write to these or their base, so it ignores their strides."""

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
"""Torch's own dropout and normalizations are safe only in some calls, which the callers must tell apart."""


_CHANNELS_IN_VECTOR = 16
"""The float32 values in an AVX-512 register. Torch has other code for fewer channels than that."""


def is_safe_call(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    """Whether an operator is listed, and is known to be right in channels-last with these arguments."""
    if func not in SAFE or "out" in kwargs or "memory_format" in kwargs:
        return False
    has_safe_arguments = _ARGUMENT_RULES.get(func)
    return has_safe_arguments is None or has_safe_arguments(*args[1:], **kwargs)


def _is_safe_convolution(weight: Tensor, bias: Any = None, stride: Any = 1, *_: Any, **__: Any) -> bool:
    """With AVX-512, torch gets two kinds of strided convolution wrong if they have few channels.

    The weight gradient of 1 × 1 filters writes beyond its buffer. With unequal strides, an output of one column has
    wrong values. The channels that count are the weight's second dimension, also in a transposed convolution.
    """
    if weight.dim() != 4 or weight.size(1) >= _CHANNELS_IN_VECTOR:
        return True
    strides = set(_for_each_side(stride))
    if weight.shape[2:] == (1, 1):
        return strides == {1}
    return len(strides) == 1


def _is_safe_interpolation(*, mode: str, scale_factor: Any, antialias: bool, **_: Any) -> bool:
    """Torch has a kernel for each layout, and the two disagree on narrow images.

    With antialiasing, they do for an output of one column. For the nearest neighbour, only one of them ignores a
    fractional factor if the output has the input's size or twice that size.
    """
    if antialias:
        return False
    if mode != "nearest" or scale_factor is None:
        return True
    return all(factor < 1 or factor % 1 == 0 for factor in _for_each_side(scale_factor))


def _is_safe_max_pooling(*_: Any, dilation: Any, **__: Any) -> bool:
    """A dilated window can miss a narrow image altogether, and the backward then writes outside of the gradient."""
    return all(step == 1 for step in _for_each_side(dilation))


def _is_safe_padding(*_: Any, mode: str = "constant", **__: Any) -> bool:
    """Circular padding writes to views of its result."""
    return mode != "circular"


def _for_each_side(setting: Any) -> Sequence[Any]:
    return setting if isinstance(setting, (tuple, list)) else (setting,)


_ARGUMENT_RULES: dict[Any, Callable[..., bool]] = {
    torch.conv2d: _is_safe_convolution,
    torch.conv_transpose2d: _is_safe_convolution,
    F.interpolate: _is_safe_interpolation,
    F.max_pool2d: _is_safe_max_pooling,
    F.pad: _is_safe_padding,
}
"""Each rule takes the arguments after the images. Torch's Python functions pass all their options by name."""
