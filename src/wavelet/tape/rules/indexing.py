"""Indexing packed rows. An index of tokens selects rows, so that those which wait are computed only if selected."""

from typing import Any

import torch
from torch import Tensor

from wavelet.tape.lazy.parts import KnownPart, Marked, Packed
from wavelet.tape.lazy.rows import SelectedRows
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import RealTokens, placed, token_dims
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import OUT_OF_PLACE, rule
from wavelet.tape.rules.conversions import StepRole
from wavelet.tape.rules.operands import DenseOperands, as_rows, has_final_zeros, leading_part, packed_part
from wavelet.tape.rules.views import geometry_of_view, may_return_view

_ALL = slice(None)


def is_basic(index: Any) -> bool:
    """Whether an index has only integers, slices, None and an ellipsis, so that its result is a view."""
    return all(item is None or item is ... or type(item) in (int, slice) for item in _as_tuple(index))


def _as_tuple(index: Any) -> tuple[Any, ...]:
    return index if type(index) is tuple else (index,)


def for_each_dim(index: Any, num_dims: int) -> tuple[Any, ...]:
    """Return a basic index without an ellipsis, and with an item for every dimension."""
    items = _as_tuple(index)
    place = items.index(...) if ... in items else len(items)
    num_given = sum(item is not None and item is not ... for item in items)
    return (*items[:place], *[_ALL] * (num_dims - num_given), *items[place + 1 :])


@rule("getitem")
@may_return_view
def slice_rows(call: OperatorCall, input: LazyTensor, index: Any) -> KnownPart | None:
    """Take a view of features or of tokens, such as ``hidden[:, 0]`` or ``logits[:, :-1]``."""
    if (part := packed_part(input)) is None or not is_basic(index):
        return None
    view = geometry_of_view(call)
    of_features: list[Any] = [_ALL]
    of_tokens, new_dim_of = {}, {}
    old_dim = new_dim = 0
    for item in for_each_dim(index, len(part.shape)):
        if item is not None and old_dim in part.dims:
            of_tokens[old_dim], new_dim_of[old_dim] = item, new_dim
        else:
            of_features.append(item)
        old_dim += item is not None
        new_dim += type(item) is not int
    features = tuple(of_features)
    dims = tuple(new_dim_of[dim] for dim in part.dims if type(of_tokens[dim]) is slice)
    role = StepRole.KEEPS_VALUES
    if tuple(view.shape[dim] for dim in dims) == part.grid:
        return Packed(call.rows(lambda _, rows: rows[features], part.rows, role=role), part.tokens, dims, *view)

    chosen = part.tokens.on_host.row_of.view(part.grid)[tuple(of_tokens[dim] for dim in part.dims)]
    tokens = RealTokens(chosen >= 0, part.like.device)
    numbers = tokens.beside_rows(chosen.flatten()[tokens.on_host.positions])
    if not tokens.count:
        return None
    has_fewer_dims = len(token_dims(view.shape, dims)) < len(part.dims)
    if tokens.is_full and has_fewer_dims:  # as in pooling, after which nothing is left to skip
        values = placed(part.rows.get(numbers)[features], dims, chosen.shape)
        return Marked(values, None, tokens, view.strides)
    if token_dims(view.shape, dims) != dims:
        return None
    rows = call.rows(lambda _, rows: rows[features], SelectedRows(part.rows, numbers), role=role)
    return Packed(rows, tokens, dims, *view)


@rule("getitem")
def select_rows(call: OperatorCall, input: LazyTensor, index: Any) -> KnownPart | None:
    """Copy the tokens that a mask or some positions select, such as ``logits[labels != -100]``."""
    part = packed_part(input)
    if part is None or len(call.lazies) > 1 or is_basic(index):
        return None
    num_leading = max(part.dims) + 1
    if part.dims != token_dims(part.shape, range(num_leading)):
        return None
    items = list(_as_tuple(index))
    while items[-1] is ... or (type(items[-1]) is slice and items[-1] == _ALL):
        items.pop()
    widths = [item.dim() if isinstance(item, Tensor) and item.dtype == torch.bool else 1 for item in items]
    if not all(map(_selects_tokens, items)) or sum(widths) > num_leading:
        return None
    without_features = *part.shape[:num_leading], *[0] * (len(part.shape) - num_leading)
    call.func(part.like.new_empty(()).expand(without_features), index)  # raises if the whole index is invalid
    chosen = part.tokens.row_of.view(part.shape[:num_leading])[tuple(items) if type(index) is tuple else index]
    tokens = RealTokens(chosen >= 0)
    numbers = chosen.flatten()[tokens.positions]
    shape = (*chosen.shape, *part.shape[num_leading:])
    if tokens.is_full:
        return Marked(part.rows.get(numbers).reshape(shape).clone(), None, tokens, call.strides_of_copy())
    if not tokens.count:
        return None
    dims = token_dims(shape, range(chosen.dim()))
    features = [size for dim, size in enumerate(shape) if dim not in dims]

    def as_copy(_: Any, rows: Tensor) -> Tensor:
        reshaped = rows.reshape(len(rows), *features)
        return reshaped if torch.is_grad_enabled() else reshaped.detach()  # a view would keep ``requires_grad``

    return Packed(call.rows(as_copy, SelectedRows(part.rows, numbers)), tokens, dims, shape, call.strides_of_copy())


def _selects_tokens(item: Any) -> bool:
    """Torch reads a tensor without dimensions as a number, with which the result may be a view."""
    if isinstance(item, Tensor):
        return item.dim() > 0
    return item is not None and item is not ... and type(item) is not bool


@rule("gather scatter scatter_add")
def index_features(call: OperatorCall, input: Tensor, dim: int, index: Tensor, *source: Any, **named: Any) -> Any:
    """Gather or scatter within each token, as for a label's log-probability or a router's choice."""
    lead = leading_part(call)
    if lead is None or (inner := lead.dim_in_rows(dim)) is None or named.keys() - {"src", "value"}:
        return None
    given = (input, index, *source, *named.values())
    if not _is_valid_index(index, dim, input, *given[2:]):
        return None
    operands = [as_rows(value, lead, broadcasts=False) if isinstance(value, Tensor) else value for value in given]
    func = call.func
    rows = call.rows(lambda _, first, *others: func(first, inner, *others), *operands)
    is_ordinary_target = type(input) is not LazyTensor and not input.is_contiguous()
    return lead.with_rows(rows, None if is_ordinary_target else call.strides_of_copy())


def _is_valid_index(index: Tensor, dim: int, input: Tensor, source: Any = None) -> bool:
    """Check what torch would not see at the padding, and does not check for rows that wait."""
    dim %= input.dim()
    fits = all(index.size(other) <= input.size(other) for other in range(input.dim()) if other != dim)
    if isinstance(source, Tensor):
        has_source = all(size <= limit for size, limit in zip(index.shape, source.shape, strict=True))
        fits = fits and has_source and source.dtype == input.dtype
    if not fits or index.dtype not in (torch.long, torch.int):
        return False
    return type(index) is LazyTensor or bool(((index >= 0) & (index < input.size(dim))).all())


@rule("one_hot")
def one_hot(call: OperatorCall, input: LazyTensor, num_classes: int) -> Packed | None:
    """The number of classes must be given, or it would depend on the padding."""
    if (part := packed_part(input)) is None or num_classes < 1:
        return None
    func = call.func
    return part.with_rows(call.rows(lambda _, rows: func(rows, num_classes), part.rows), call.strides_of_copy())


def with_item(target: Tensor, index: Any, value: Any) -> Tensor:
    """Return a copy of ``target`` after ``target[index] = value``."""
    result = target.clone()
    result[index] = value
    return result


def with_values(target: Tensor, source: Tensor) -> Tensor:
    """Return a copy of ``target`` after ``target.copy_(source)``."""
    return target.clone().copy_(source)


OUT_OF_PLACE |= {Tensor.__setitem__: with_item, Tensor.copy_: with_values}
for _name in "scatter", "scatter_add", "masked_scatter", "index_add", "index_copy":
    OUT_OF_PLACE[getattr(Tensor, f"{_name}_")] = getattr(Tensor, _name)


@rule("masked_scatter index_copy", with_item, with_values)
def overwrite(call: OperatorCall, target: Tensor, *args: Any) -> Marked | None:
    """Write values at known places. The marks are written in the same way."""
    *places, source = args
    if any(lazy is not target and lazy is not source for lazy in call.lazies):
        return None
    dense = DenseOperands(call)
    values = call.func(*dense.args)
    marks = call.func(_all_marks(dense, target), *places, _all_marks(dense, source))
    return Marked(values, marks, dense.tokens, CONTIGUOUS)


@rule("index_add")
def index_add(call: OperatorCall, target: Tensor, dim: int, index: Tensor, source: Tensor) -> Marked | None:
    """A sum is unknown if one of its terms is."""
    if type(index) is LazyTensor:
        return None
    dense = DenseOperands(call)
    counts = _all_marks(dense, target).int().index_add(dim, index, _all_marks(dense, source).int())
    return Marked(call.func(*dense.args), counts > 0, dense.tokens, CONTIGUOUS)


@rule("scatter_add")
def count_masked(call: OperatorCall, target: Tensor, dim: int, index: Tensor, source: Tensor) -> Marked | None:
    """An unknown index does not matter where it adds a zero, as when a router counts the choices of real tokens."""
    if len(call.lazies) > 1 or type(index) is not LazyTensor or index.shape != source.shape:
        return None
    part = index.part.marked()
    if part.unknown is None or not has_final_zeros(source) or bool((part.unknown & (source != 0)).any()):
        return None
    values = call.func(target, dim, part.values.masked_fill(part.unknown, 0), source)
    return Marked(values, None, part.tokens, CONTIGUOUS if target.is_contiguous() else None)


def _all_marks(dense: DenseOperands, value: Any) -> Any:
    """Return a mark for each entry of an argument."""
    if not isinstance(value, Tensor):
        return False
    unknown = dense.unknown(value)
    device = dense.values(value).device
    return torch.zeros(value.shape, dtype=torch.bool, device=device) if unknown is None else unknown.expand(value.shape)
