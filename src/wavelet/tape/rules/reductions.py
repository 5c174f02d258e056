"""Operators along some dimensions: on the rows if those are features, and otherwise on dense values.

An entry of a dense result is unknown if any entry along those dimensions is, unless a softmax gives that one no weight.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from wavelet.tape.lazy.parts import FinalZeros, Marked, Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS, Strides
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import rule
from wavelet.tape.rules.operands import DenseOperands, by_token

_VISIBLE = -1e20
"""A softmax prefers a score above this to every hidden one, by more than float64 can express."""
_WITH_INDEXES = frozenset({"max", "min", "topk", "sort"})
_IGNORING_HIDDEN = frozenset({"amax", "max", "argmax", "logsumexp"})
"""As a softmax, these give a hidden entry no weight beside a visible one."""
_TAME = _IGNORING_HIDDEN | {"sum", "mean"}
"""These have finite results and derivatives for any finite stand-in."""

Along = Callable[[Tensor, Any], Any]
"""Applies an operator to some values along a dimension, or along a tuple of them."""


@rule("sum mean amax amin max min argmax argmin logsumexp any all prod")
def reduce(call: OperatorCall, input: LazyTensor, dim: Any, keepdim: bool = False, **options: Any) -> Any:
    """Reduce along given dimensions. A reduction of all entries would read the padding."""
    func = call.func
    return _along(call, input, dim, lambda values, dim: func(values, dim, keepdim=keepdim, **options), keeps=keepdim)


@rule("var std")
def deviation(call: OperatorCall, input: LazyTensor, dim: Any, *, keepdim: bool = False, **options: Any) -> Any:
    """As `reduce`. Without rows, only the result's form is wanted, and the operator would warn."""
    func = call.func

    def along(values: Tensor, dim: Any) -> Tensor:
        return func(values, dim, keepdim=keepdim, **options) if len(values) else values.real.mean(dim, keepdim)

    return _along(call, input, dim, along, keeps=keepdim)


@rule("norm", torch.linalg.norm, torch.linalg.vector_norm)
def norm(call: OperatorCall, input: LazyTensor, *order: Any, dim: Any, keepdim: bool = False, **options: Any) -> Any:
    """As `reduce`, with other parameters."""
    func = call.func

    def along(values: Tensor, dim: Any) -> Any:
        return func(values, *order, dim=dim, keepdim=keepdim, **options)

    return _along(call, input, dim, along, keeps=keepdim)


@rule("cumsum sort argsort glu")
def scan(call: OperatorCall, input: LazyTensor, dim: int = -1, **options: Any) -> Any:
    """These keep the dimension along which they run."""
    func = call.func
    return _along(call, input, dim, lambda values, dim: func(values, dim=dim, **options), keeps=True)


@rule("topk")
def topk(call: OperatorCall, input: LazyTensor, k: int, dim: int = -1, **options: Any) -> Any:
    """As `scan`, with other parameters."""
    return _along(call, input, dim, lambda values, dim: values.topk(k, dim, **options), keeps=True)


@rule("softmax log_softmax")
def softmax(call: OperatorCall, input: LazyTensor, dim: int, dtype: Any = None, _stacklevel: int = 0) -> Any:
    """A hidden entry changes neither the value nor the gradient of a row that has a visible one."""
    func, part = getattr(Tensor, call.name), input.part
    if type(part) is Packed and part.dim_in_rows(dim) is not None:
        return _along(
            call, input, dim, lambda values, dim: func(values, dim, dtype=dtype), keeps=True, strides=CONTIGUOUS
        )
    part = part.marked()
    values, unknown = func(part.values, dim, dtype=dtype), _unknown_rows(part, dim)
    if call.name == "softmax":
        return Marked(values, unknown, part.tokens, CONTIGUOUS, zeros=FinalZeros())
    if unknown is not None and part.unknown is not None:
        unknown = unknown | part.unknown
    return Marked(values, unknown, part.tokens, CONTIGUOUS)


def _unknown_rows(part: Marked, dim: Any) -> Tensor | None:
    """Return which rows have an unknown entry that a softmax or a maximum might choose."""
    if part.unknown is None:
        return None
    has_unknown = part.unknown.any(dim, keepdim=True)
    if part.hidden is None:
        return has_unknown
    has_visible = part.values.detach().amax(dim, keepdim=True).float() > _VISIBLE
    is_hidden_alone = has_unknown & ~has_visible
    unknown = (part.unknown & ~part.hidden).any(dim, keepdim=True)
    if not bool((is_hidden_alone & ~unknown).any()):
        return unknown  # which may still be broadcast, and so is smaller
    return unknown | is_hidden_alone


def _along(
    call: OperatorCall, input: LazyTensor, dim: Any, along: Along, *, keeps: bool, strides: Strides = None
) -> Any:
    dims = [dim] if type(dim) is int else list(dim)
    if not dims or any(type(item) is not int for item in dims) or len(call.lazies) > 1:
        return None
    strides = call.strides_of_copy() if strides is None else strides
    part = input.part
    if type(part) is Packed:
        inner = [part.dim_in_rows(item) for item in dims]
        if None not in inner:
            dim_in_rows = inner[0] if type(dim) is int else inner
            return _along_features(call, part, dims, along, dim_in_rows, keeps, strides)

    dense = DenseOperands(call, refills=call.name not in _TAME)
    marked = dense.part(input)
    assert marked is not None
    result = along(dense.args[0], dim)
    if call.name in _IGNORING_HIDDEN:
        unknown = _unknown_rows(marked, dims)
    else:
        unknown = None if marked.unknown is None else marked.unknown.any(dims, keepdim=True)
    if unknown is not None and not keeps:
        unknown = unknown.squeeze(dims)
    if isinstance(result, Tensor):
        return Marked(result, unknown, dense.tokens, strides)
    return type(result)([Marked(values, unknown, dense.tokens, strides) for values in result])


def _along_features(
    call: OperatorCall, part: Packed, dims: list[int], along: Along, inner: Any, keeps: bool, strides: Strides
) -> Any:
    removed = [] if keeps else [dim % len(part.shape) for dim in dims]
    new_dims = tuple(token_dim - sum(dim < token_dim for dim in removed) for token_dim in part.dims)
    if call.name not in _WITH_INDEXES:
        return part.with_rows(call.rows(lambda _, rows: along(rows, inner), part.rows), strides, new_dims)
    result = along(part.rows.get(), inner)
    return type(result)([part.with_rows(LazyRows(rows), strides, new_dims) for rows in result])


@rule("layer_norm rms_norm")
def normalization(call: OperatorCall, input: LazyTensor, normalized_shape: Any, *args: Any, **options: Any) -> Any:
    """Normalize each token's last features."""
    if type(input) is not LazyTensor or len(call.lazies) > 1:
        return None
    part = by_token(input, len(normalized_shape))
    if part is None:
        return None
    func, num_args, names = call.func, len(args), tuple(options)

    def normalize(_: Any, rows: Tensor, *others: Any) -> Any:
        return func(rows, normalized_shape, *others[:num_args], **dict(zip(names, others[num_args:], strict=True)))

    normalized_shape = tuple(normalized_shape)
    rows = call.rows(normalize, part.rows, *args, *options.values())
    return part.with_rows(rows, CONTIGUOUS if call.name == "layer_norm" else call.strides_of_copy())
