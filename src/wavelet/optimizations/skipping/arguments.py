"""Classifies operator calls by their arguments: which dimensions they work on, and how much they multiply."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.tensors import GROUPED_PRODUCT, base_of
from wavelet.batch.layouts import Layout
from wavelet.optimizations.skipping.deferred import Deferred


def operators_named(*names: str) -> set[Any]:
    """Return the functions and tensor methods that have these names."""
    owners = torch, Tensor, F
    assert all(any(hasattr(owner, name) for owner in owners) for name in names), "an operator's name is misspelled"
    return {getattr(owner, name) for owner in owners for name in names if hasattr(owner, name)}


TOKEN_WISE = operators_named(
    *("gelu", "silu", "relu", "leaky_relu", "elu", "mish", "softplus", "tanh", "sigmoid", "erf", "exp", "neg"),
    *("sqrt", "rsqrt", "square", "pow", "__pow__", "clone", "hardswish", "logsigmoid", "log1p"),
)
"""Operators whose result for a token depends on that token's row of their first argument alone."""
NORMS = {F.layer_norm, F.rms_norm}
ADDITIONS = operators_named("add", "sub", "__rsub__")
ARITHMETIC = ADDITIONS | operators_named("mul", "div", "__truediv__")
_FULL_SLICES = slice(None), slice(0, None), Ellipsis
MATRIX_PRODUCTS = operators_named("matmul", "__matmul__", "mm", "bmm")
"""These multiply activations with each other too, as in attention."""
PRODUCTS = {F.linear, F.conv1d, torch.addmm, torch.einsum, F.multi_head_attention_forward}
PRODUCTS |= {GROUPED_PRODUCT, *MATRIX_PRODUCTS}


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
    """Whether a softmax or a reduction runs over the last dimension, and keeps that dimension."""
    dim = args[1] if len(args) > 1 else kwargs.get("dim")
    if type(dim) is not int or dim != -1:
        return False
    return "softmax" in func.__name__ or kwargs.get("keepdim") is True


def ranks_features(func: Any, args: Any, kwargs: Any, layout: Layout) -> bool:
    """Whether an operator that ranks or counts does so among the features of each token, and not among the tokens.

    ``layout`` gives the numbers of samples and positions of the tokens that the first argument was computed from.
    """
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


def index_of_tokens(index: tuple[Any, ...], num_dims: int) -> tuple[Any, ...] | None:
    """Return the part of an index that selects tokens; None unless it is known to keep all of their features.

    ``num_dims`` is the number of dimensions of the indexed tensor.
    """
    # After an ellipsis or a new axis, the position of an item no longer tells which dimension it indexes.
    if any(item is Ellipsis or item is None or type(item) is Deferred for item in index):
        return None
    reaches_features = sum(map(_num_indexed_dims, index)) == num_dims
    if not reaches_features:
        return index
    if not is_full_slice(index[-1]):
        return None
    return index[:-1]


def _num_indexed_dims(item: Any) -> int:
    is_mask = isinstance(item, Tensor) and item.dtype == torch.bool
    return item.dim() if is_mask else 1


def multiplications(func: Any, args: Any, result: Any) -> int:
    """Return how many multiplications with weights one of the `PRODUCTS` has made, for ``schedule.computed``.

    ``result`` is what ``func`` has returned for ``args``.
    """
    if func is torch.einsum:
        return _einsum_multiplications(*args)
    if len(args) < 2 or (func in MATRIX_PRODUCTS and not any(map(is_weight, args))):
        return 0
    if func is F.conv1d:  # over a sequence, where it may be a third of the work on audio
        return int(result.numel() * args[1].shape[1:].numel())
    if func is F.multi_head_attention_forward:
        query, key, value = args[:3]
        # The fourth projection is that of the output, which is as large as the query.
        return int((2 * query.numel() + key.numel() + value.numel()) * query.size(-1))
    left = args[1] if func is torch.addmm else args[0]
    return int(result.numel() * left.size(-1))


def _einsum_multiplications(equation: Any, *operands: Any) -> int:
    if not isinstance(equation, str) or len(operands) != 2 or not any(map(is_weight, operands)):
        return 0
    sizes: dict[str, int] = {}
    terms = equation.replace(" ", "").partition("->")[0].split(",")
    for term, operand in zip(terms, operands, strict=True):
        before, _, after = term.partition("...")
        end = operand.dim() - len(after)
        sizes.update(zip(before + after, operand.shape[: len(before)] + operand.shape[end:], strict=True))
        sizes["..."] = max(sizes.get("...", 1), operand.shape[len(before) : end].numel())
    return math.prod(sizes.values())


def is_weight(value: Any) -> bool:
    """Whether a value is a parameter, or a view of one."""
    return isinstance(value, nn.Parameter) or (type(value) is Tensor and isinstance(base_of(value), nn.Parameter))
