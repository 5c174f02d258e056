"""Reading from the arguments of an operator which dimensions of a tensor it works on. Nothing here computes."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.waves.batch.layouts import Layout
from wavelet.waves.skipping.deferred import Deferred


def operators_named(*names: str) -> set[Any]:
    """Return the functions and tensor methods that have these names."""
    owners = torch, Tensor, F
    assert all(any(hasattr(owner, name) for owner in owners) for name in names), "an operator's name is misspelled"
    return {getattr(owner, name) for owner in owners for name in names if hasattr(owner, name)}


TOKEN_WISE = operators_named(
    *("gelu", "silu", "relu", "leaky_relu", "elu", "mish", "softplus", "tanh", "sigmoid", "erf", "exp", "neg"),
    *("sqrt", "rsqrt", "square", "pow", "__pow__", "clone", "hardswish", "logsigmoid"),
)
"""Operators whose result for a token depends on that token's row of their first argument alone."""
NORMS = {F.layer_norm, F.rms_norm}
ADDITIONS = operators_named("add", "sub", "__rsub__")
ARITHMETIC = ADDITIONS | operators_named("mul", "div", "__truediv__")
_FULL_SLICES = slice(None), slice(0, None), Ellipsis


def treats_rows_alike(func: Any, args: Any, kwargs: Any) -> bool:
    """Whether a call of one of `TOKEN_WISE` or `NORMS` makes a new tensor, from each row by itself."""
    options = [*args[1:], *kwargs.values()]
    for option in options:
        if option is True:  # the only flag of these operators is ``inplace``
            return False
        # A matrix, such as an exponent for each token, would not fit the packed rows.
        if isinstance(option, Tensor) and option.dim() > 1:
            return False
    return not (func in NORMS and len(options[0]) != 1)  # a longer ``normalized_shape`` spans several rows


def runs_over_features(func: Any, args: Any, kwargs: Any) -> bool:
    """Whether a softmax or a reduction runs over the last dimension, and keeps that."""
    dim = args[1] if len(args) > 1 else kwargs.get("dim")
    if type(dim) is not int or dim != -1:
        return False
    return "softmax" in func.__name__ or kwargs.get("keepdim") is True


def ranks_features(func: Any, args: Any, kwargs: Any, layout: Layout) -> bool:
    """Whether an operator that ranks or counts does so among the features of each token, and not among the tokens."""
    values = args[0]
    name = func.__name__
    if name not in ("sort", "argsort", "topk", "kthvalue", "cumsum"):
        return False
    dim_position = 2 if name in ("topk", "kthvalue") else 1  # these two take ``k`` first
    positional_dim = args[dim_position] if len(args) > dim_position else -1
    dim = kwargs.get("dim", positional_dim)
    # A router may rank within groups of experts. Beside a grid, further dimensions could be attention's keys.
    has_flat_tokens = values.dim() > 2 and len(values) == layout.size and not layout.spans(values.shape[1:])
    return (layout.fits(values.shape) or has_flat_tokens) and dim in (-1, values.dim() - 1)


def is_full_slice(item: Any) -> bool:
    """Whether one item of an index keeps all that it applies to."""
    return isinstance(item, (slice, type(Ellipsis))) and item in _FULL_SLICES


def copies_when_indexing(item: Any) -> bool:
    """Whether one item of an index makes torch return a copy. A tensor of a single integer gives a view."""
    return isinstance(item, Tensor) and item.dim() > 0


def index_of_tokens(index: tuple[Any, ...], are_full: list[bool], num_dims: int) -> tuple[Any, ...] | None:
    """Return the part of an index that selects tokens; None unless it is known to keep all of their features.

    Args:
        index, are_full: the items of the index, and `is_full_slice` of each.
        num_dims: of the indexed tensor.
    """
    # After an ellipsis or a new axis, the position of an item no longer tells which dimension it indexes.
    if any(item is Ellipsis or item is None or type(item) is Deferred for item in index):
        return None
    reaches_features = sum(map(_num_indexed_dims, index)) == num_dims
    if not reaches_features:
        return index
    if not are_full[-1]:
        return None
    return index[:-1]


def _num_indexed_dims(item: Any) -> int:
    is_mask = isinstance(item, Tensor) and item.dtype == torch.bool
    return item.dim() if is_mask else 1
