"""Views of packed rows that keep the tokens apart: reshaping, permuting, expanding and splitting.

Each rule first makes the view of a tensor without values, which gives torch's shape, strides and errors.
"""

import functools
import math
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import base_of
from wavelet.tape.lazy.parts import Marked, Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS, Strides, on_meta_device, remembered, strides_of
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import Dims, token_dims
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import Rule, rule
from wavelet.tape.rules.conversions import StepRole, mapped
from wavelet.tape.rules.operands import packed_part

RESHAPING = "view reshape flatten unflatten unsqueeze squeeze ravel"
PERMUTING = "transpose permute movedim moveaxis swapaxes t", Tensor.T.__get__, Tensor.mT.__get__  # type: ignore[attr-defined]
SPLITTING = "chunk split split_with_sizes"
_MAY_COPY = "reshape", "flatten", "ravel"


class ViewGeometry(NamedTuple):
    """The shape and the strides of a result in the plain loop."""

    shape: torch.Size
    strides: Strides


def geometry_of_view(call: OperatorCall) -> Any:
    """Return the `ViewGeometry` of a call's result, or a list of them, and declare the alias. None if it is no view.

    A call that returns its operand gets that lazy tensor. A reshape that has to copy gets its geometry, and no alias.
    """
    lazy, *others = call.args
    has_only_sizes = not any(isinstance(value, (Tensor, torch.dtype)) for value in (*others, *call.kwargs.values()))
    if len(call.lazies) > 1 or not has_only_sizes:
        raise LookupError
    part = lazy.part
    source = on_meta_device(part.shape, part.strides)
    result = call.func(source, *others, **call.kwargs)
    if result is source:
        return lazy
    is_known = part.strides is not None
    if not isinstance(result, Tensor):
        call.may_alias(lazy)
        return [ViewGeometry(view.shape, strides_of(view) if is_known else None) for view in result]
    if is_known and call.name in _MAY_COPY and not _is_view_of(result, source):
        return ViewGeometry(result.shape, CONTIGUOUS)
    call.may_alias(lazy)
    return ViewGeometry(result.shape, strides_of(result) if is_known else None)


def may_return_view(view_rule: Rule) -> Rule:
    """Make a rule right in another grad mode than its operand's, where a view and a copy differ.

    A view keeps ``requires_grad`` under ``no_grad``, although it gets no graph. Nor does it become an inference tensor.
    """

    @functools.wraps(view_rule)
    def in_any_mode(call: OperatorCall, *args: Any, **options: Any) -> Any:
        source = call.lazies[0].part
        if source.like.is_inference() != torch.is_inference_mode_enabled():
            return None
        if torch.is_grad_enabled() or not source.like.requires_grad:
            return view_rule(call, *args, **options)
        if source.strides is None and call.name in _MAY_COPY:
            return None
        answer = view_rule(call, *args, **options)

        def flagged(values: Tensor, is_view: bool = call.may_be_alias) -> Tensor:
            return values.detach().requires_grad_(is_view)

        def with_flag(part: Any) -> Any:
            return mapped(call, part, flagged, part.strides) if isinstance(part, (Packed, Marked)) else part

        return tuple(map(with_flag, answer)) if type(answer) is tuple else with_flag(answer)

    return in_any_mode


def _is_view_of(result: Tensor, source: Tensor) -> bool:
    return base_of(result) is source or result.untyped_storage() is source.untyped_storage()


@rule(RESHAPING)
@may_return_view
def reshape_rows(call: OperatorCall, input: LazyTensor, *_: Any, **__: Any) -> Any:
    """Reshape the features, or merge and divide adjacent token dimensions."""
    if (part := packed_part(input)) is None:
        return None
    if (view := geometry_of_view(call)) is input:
        return input
    if (dims := _dims_after_reshape(part.shape, part.dims, view.shape)) is None:
        return None
    features = [size for dim, size in enumerate(view.shape) if dim not in dims]
    rows = call.rows(lambda _, rows: rows.reshape(rows.shape[0], *features), part.rows, role=StepRole.KEEPS_VALUES)
    return Packed(rows, part.tokens, dims, *view)


@remembered
def _dims_after_reshape(old: torch.Size, dims: Dims, new: torch.Size) -> Dims | None:
    """Find the token dimensions in a new shape, by the number of elements that come before each."""
    starts = [math.prod(new[:dim]) for dim in range(len(new) + 1)]
    new_dim_of = {(starts[dim], size): dim for dim, size in enumerate(new)}
    kept = [new_dim_of.get((math.prod(old[:dim]), old[dim])) for dim in dims]
    if None not in kept:
        return tuple(dim for dim in kept if dim is not None)
    are_adjacent = dims == token_dims(old, range(dims[0], dims[-1] + 1))
    if not are_adjacent:
        return None
    start, end = math.prod(old[: dims[0]]), math.prod(old[: dims[-1] + 1])
    if start not in starts or end not in starts:
        return None
    return token_dims(new, range(starts.index(start), starts.index(end)))


@rule(*PERMUTING)
@may_return_view
def permute_rows(call: OperatorCall, input: LazyTensor, *args: Any, **options: Any) -> Any:
    """The token dimensions only change their numbers, and the rows permute their features."""
    if (part := packed_part(input)) is None:
        return None
    if (view := geometry_of_view(call)) is input:
        return input
    num_dims = len(part.shape)
    numbered = torch.empty_strided((2,) * num_dims, tuple(range(1, num_dims + 1)), device="meta")
    order = [stride - 1 for stride in call.func(numbered, *args, **options).stride()]
    features = [0, *(part.dim_in_rows(dim) for dim in order if dim not in part.dims)]
    rows = call.rows(lambda _, rows: rows.permute(features), part.rows, role=StepRole.KEEPS_VALUES)
    return Packed(rows, part.tokens, tuple(map(order.index, part.dims)), *view)


@rule("expand")
@may_return_view
def expand_rows(call: OperatorCall, input: LazyTensor, *_: Any, **__: Any) -> Packed | None:
    """Expand features, as grouped keys are."""
    if (part := packed_part(input)) is None:
        return None
    view = geometry_of_view(call)
    if len(view.shape) != len(part.shape):
        return None
    features = [size for dim, size in enumerate(view.shape) if dim not in part.dims]
    return Packed(
        call.rows(lambda _, rows: rows.expand(rows.shape[0], *features), part.rows), part.tokens, part.dims, *view
    )


@rule(SPLITTING)
@may_return_view
def split_rows(call: OperatorCall, input: LazyTensor, sizes: Any = None, dim: int = 0, **_: Any) -> Any:
    """Split the features. Rows that wait go on waiting."""
    if (part := packed_part(input)) is None or (inner := part.dim_in_rows(dim)) is None:
        return None
    views = geometry_of_view(call)
    widths = [view.shape[dim] for view in views]
    if part.rows.step is None:
        pieces = [LazyRows(rows) for rows in part.rows.get().split(widths, inner)]
    else:
        spans = [(sum(widths[:place]), width) for place, width in enumerate(widths)]
        pieces = [call.rows(lambda _, rows, *span: rows.narrow(inner, *span), part.rows, *span) for span in spans]
    return tuple(Packed(rows, part.tokens, part.dims, *view) for rows, view in zip(pieces, views, strict=True))


@rule("unbind")
@may_return_view
def unbind_rows(call: OperatorCall, input: LazyTensor, dim: int = 0) -> Any:
    """Take the features apart, as a joint projection of the queries, keys and values is."""
    if (part := packed_part(input)) is None or (inner := part.dim_in_rows(dim)) is None:
        return None
    views = geometry_of_view(call)
    dims = tuple(token_dim - (token_dim > dim % len(part.shape)) for token_dim in part.dims)
    if part.rows.step is None:
        pieces = [LazyRows(rows) for rows in part.rows.get().unbind(inner)]
    else:
        pieces = [call.rows(lambda _, rows, n: rows.select(inner, n), part.rows, n) for n in range(len(views))]
    return tuple(Packed(rows, part.tokens, dims, *view) for rows, view in zip(pieces, views, strict=True))


@rule("expand_as view_as reshape_as")
def as_other(call: OperatorCall, input: Tensor, other: Tensor) -> Tensor:
    """The other tensor gives only its shape."""
    result: Tensor = getattr(input, call.name.removesuffix("_as"))(other.shape)
    return result
