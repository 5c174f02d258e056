"""Tracks where a tensor has the samples and the positions of a batch, with a rule for how each operator moves them.

1. A `TokenPlacement` counts in the row-major order of a tensor's entries, so no reshaping changes it.
2. An operator keeps the placement only if a rule here says to which dimensions of the result the samples and the
   positions go, and their sizes stay the same. Equal sizes alone prove nothing: a flip keeps all of them.
3. Any other operator loses it, so a missing rule costs speed and never the gradient.

For example, activations of shape (2, 5, 16) have the next sample 80 entries on, and the next position 16. After a view
as (2, 5, 4, 4) and ``transpose(1, 2)``, the next position is 4 entries on. ``flip(2)`` then loses the placement.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.tensors import GROUPED_PRODUCT
from wavelet.optimizations.skipping.arguments import operators_named
from wavelet.optimizations.skipping.postponed import MAX_REMEMBERED

Shape = tuple[int, ...]
Dims = Sequence[int | None]
"""For each dimension of an operand, the result's dimension with the same entries in the same order, or None."""


class TokenPlacement(NamedTuple):
    """How many entries of a tensor lie between two samples, and between two positions; 0 if there is only one."""

    sample_stride: int
    position_stride: int


class Operand(NamedTuple):
    """One tensor of a call.

    Args:
        number: The tensor's index among the positional arguments, where each item of a list counts.
        num_dims, num_result_dims: The number of dimensions of the tensor, and of the call's result.
    """

    args: Sequence[Any]
    kwargs: dict[str, Any]
    number: int
    num_dims: int
    num_result_dims: int

    def option(self, position: int, name: str, default: Any = None) -> Any:
        """Return an argument that may be given by position or by name."""
        return self.args[position] if len(self.args) > position else self.kwargs.get(name, default)


Rule = Callable[[Operand], Dims | None]


@lru_cache(maxsize=MAX_REMEMBERED)
def placement_in(grid: Shape, shape: Shape, position_dim: int = 1) -> TokenPlacement | None:
    """Return the placement of a tensor known to have the samples first and the positions in ``position_dim``."""
    if len(shape) <= position_dim or (shape[0], shape[position_dim]) != grid:
        return None
    return _of_strides(grid, math.prod(shape[1:]), math.prod(shape[position_dim + 1 :]))


@lru_cache(maxsize=MAX_REMEMBERED)
def placement_of_rows(grid: Shape, num_features: int) -> TokenPlacement:
    """Return the placement of a tensor with a row of features for each token."""
    return _of_strides(grid, grid[1] * num_features, num_features)


def placement_after(
    func: Any, operand: Operand, grid: Shape, placement: TokenPlacement, shape: Shape, result_shape: Shape
) -> TokenPlacement | None:
    """Return where the result of a call has the tokens of an operand; None unless it is sure to keep them in order.

    Args:
        grid: The numbers of samples and of positions.
        placement: Where the operand has the tokens.
    """
    if func in _RESHAPES:
        has_same_entries = operand.number == 0 and math.prod(shape) == math.prod(result_shape)
        return placement if has_same_entries else None
    rule = _rule_for(func)
    if rule is _broadcast and shape == result_shape:  # as for most calls
        return placement
    dims = None if rule is None else rule(operand)
    return None if dims is None else _moved(grid, placement, shape, tuple(dims), result_shape)


def is_pointwise(func: Any) -> bool:
    """Whether an operator computes each entry of its result from the operands' entries at the same place."""
    return _rule_for(func) is _broadcast


def keeps_entries_in_place(func: Any) -> bool:
    """Whether a write with this operator leaves each entry of its target with the token that it has had."""
    return _rule_for(func) in (_broadcast, _first_in_place)


def _of_strides(grid: Shape, sample_stride: int, position_stride: int) -> TokenPlacement:
    num_samples, num_positions = grid
    return TokenPlacement(sample_stride if num_samples > 1 else 0, position_stride if num_positions > 1 else 0)


@lru_cache(maxsize=MAX_REMEMBERED)
def _moved(
    grid: Shape, placement: TokenPlacement, shape: Shape, dims: Dims, result_shape: Shape
) -> TokenPlacement | None:
    if 0 in shape or 0 in result_shape:
        return None
    strides = []
    for length, stride in zip(grid, placement, strict=True):
        new_stride = _stride_after(length, stride, shape, dims, result_shape) if length > 1 else 0
        if new_stride is None:
            return None
        strides.append(new_stride)
    return TokenPlacement(*strides)


def _stride_after(length: int, stride: int, shape: Shape, dims: Dims, result_shape: Shape) -> int | None:
    """Return the result's stride of the samples or the positions, whose dimension may be merged, as with the heads."""
    for dim, size in enumerate(shape):
        within_dim, remainder = divmod(stride, math.prod(shape[dim + 1 :]))
        if remainder or size % (within_dim * length):
            continue
        new_dim = dims[dim]
        if new_dim is None or not 0 <= new_dim < len(result_shape) or result_shape[new_dim] != size:
            return None
        return within_dim * math.prod(result_shape[new_dim + 1 :])
    return None


@lru_cache(maxsize=MAX_REMEMBERED)
def _rule_for(func: Any) -> Rule | None:
    if func in _RULES:
        return _RULES[func]
    name = getattr(func, "__name__", "")
    if not any(getattr(owner, name, None) is func for owner in (torch, Tensor, F, torch.special)):
        return None  # a library may give its own operator the name of one of torch's
    packet = getattr(torch.ops.aten, name.strip("_"), None)
    overloads = [getattr(packet, overload) for overload in getattr(packet, "overloads", tuple)()]
    return _broadcast if any(torch.Tag.pointwise in overload.tags for overload in overloads) else None


def _broadcast(operand: Operand) -> Dims | None:
    """The dimensions are aligned at the end. A result with fewer of them is a reduction, as ``max`` can be."""
    num_added = operand.num_result_dims - operand.num_dims
    return range(num_added, operand.num_result_dims) if num_added >= 0 else None


def _first_broadcast(operand: Operand) -> Dims | None:
    return _broadcast(operand) if operand.number == 0 else None


def _first_in_place(operand: Operand) -> Dims | None:
    return range(operand.num_dims) if operand.number == 0 else None


def _joined(operand: Operand) -> Dims | None:
    """The joined dimension keeps its size only beside empty tensors, as in a new key-value cache."""
    return range(operand.num_dims)


def _contracting(number: int, dim: int, operand: Operand) -> Dims | None:
    """The operand with this number is multiplied by a weight along ``dim``."""
    return _without_order_in([dim], operand) if operand.number == number else None


def _without_order_in(changed: Sequence[int], operand: Operand) -> Dims:
    dims: list[int | None] = list(range(operand.num_dims))
    for dim in changed:
        dims[dim] = None
    return dims


def _reordered(position: int, name: str, default: int | None, operand: Operand) -> Dims | None:
    """The first operand is reordered along the dimensions that one argument names, or along all if it names none."""
    given = operand.option(position, name, default)
    changed = given if isinstance(given, (tuple, list)) else [given]
    if operand.number or not changed or not _are_integers(changed) or not operand.num_dims:
        return None
    return _without_order_in(changed, operand)


def _flipped(operand: Operand) -> Dims | None:
    """``Tensor.flip`` also takes its dimensions one by one."""
    if len(operand.args) > 2:
        operand = operand._replace(args=(operand.args[0], operand.args[1:]))
    return _reordered(1, "dims", None, operand)


def _product(left: int, operand: Operand) -> Dims | None:
    """A product of matrices, of which the first has the number ``left``, sums over the dimension between them."""
    if operand.number < left:
        return _broadcast(operand)
    factors = operand.args[left : left + 2]
    if len(factors) < 2 or min(factor.dim() for factor in factors) < 2:
        return None
    dims: list[int | None] = list(range(operand.num_result_dims - operand.num_dims, operand.num_result_dims))
    dims[-1 if operand.number == left else -2] = None
    return dims


def _einsum(operand: Operand) -> Dims | None:
    equation = operand.args[0]
    if not isinstance(equation, str) or "->" not in equation:
        return None
    inputs, output = equation.replace(" ", "").split("->")
    result_labels = _labels(output, operand.num_result_dims)
    labels = _labels(inputs.split(",")[operand.number - 1], operand.num_dims)
    return [result_labels.index(label) if label in result_labels else None for label in labels]


def _labels(term: str, num_dims: int) -> list[str | int]:
    """Label each dimension of an einsum term. An ellipsis is numbered from its end, since it is broadcast."""
    before, _, after = term.partition("...")
    return [*before, *range(len(before) + len(after) - num_dims, 0), *after]


def _padded(operand: Operand) -> Dims | None:
    """Padding one end and cutting the other shifts a dimension, whose size stays the same."""
    amounts = operand.option(1, "pad")
    return _without_order_in([-1 - place // 2 for place, amount in enumerate(amounts) if amount], operand)


def _repeated(operand: Operand) -> Dims | None:
    is_even = type(operand.option(1, "repeats")) is int and operand.option(2, "dim") is not None
    return _first_in_place(operand) if is_even else None


def _reduced(default: int | None, operand: Operand) -> Dims | None:
    """The dimensions that the second argument names are left out, or else have the size 1."""
    if operand.number or operand.num_result_dims == operand.num_dims:
        return _first_in_place(operand)
    given = operand.option(1, "dim", default)
    removed = given if isinstance(given, (tuple, list)) else [given]
    if not _are_integers(removed) or not removed:
        return None
    removed = [dim % operand.num_dims for dim in removed]
    return _ordered([dim for dim in range(operand.num_dims) if dim not in removed], operand)


def _stacked(operand: Operand) -> Dims | None:
    given = operand.option(1, "dim", operand.kwargs.get("axis", 0))
    if type(given) is not int:
        return None
    return [dim for dim in range(operand.num_result_dims) if dim != given % operand.num_result_dims]


def _transposed(operand: Operand, dims: Sequence[Any] = ()) -> Dims | None:
    dims = dims or operand.args[1:]
    if len(dims) != 2 or not _are_integers(dims) or operand.num_dims < 2:
        return None
    order = list(range(operand.num_dims))
    first, second = dims
    order[first], order[second] = order[second], order[first]
    return order


def _permuted(operand: Operand) -> Dims | None:
    given = operand.option(1, "dims")
    order = given if isinstance(given, (tuple, list)) else operand.args[1:]
    return _ordered([dim % operand.num_dims for dim in order], operand) if _are_integers(order) else None


def _dim_moved(operand: Operand) -> Dims | None:
    if len(operand.args) != 3 or not _are_integers(operand.args[1:]):
        return None
    source, destination = (dim % operand.num_dims for dim in operand.args[1:])
    order = [dim for dim in range(operand.num_dims) if dim != source]
    order.insert(destination, source)
    return _ordered(order, operand)


def _indexed(operand: Operand) -> Dims | None:
    """A slice that keeps the size of its dimension keeps all of it, since it cannot step backwards."""
    index = operand.args[1]
    items = index if type(index) is tuple else (index,)
    if operand.number or not all(item is None or item is Ellipsis or type(item) in (int, slice) for item in items):
        return None
    num_omitted = operand.num_dims - sum(type(item) in (int, slice) for item in items)
    ellipsis = items.index(Ellipsis) if Ellipsis in items else len(items)
    dims: list[int | None] = []
    new_dim = 0
    for item in (*items[:ellipsis], *[slice(None)] * num_omitted, *items[ellipsis + 1 :]):
        if type(item) is int:
            dims.append(None)
            continue
        if item is not None:
            dims.append(new_dim)
        new_dim += 1
    return dims


def _ordered(order: Sequence[int], operand: Operand) -> Dims:
    """``order`` lists the operand's dimensions as the result has them."""
    return [order.index(dim) if dim in order else None for dim in range(operand.num_dims)]


def _are_integers(values: Sequence[Any]) -> bool:
    return all(type(value) is int for value in values)


def _property(name: str) -> Any:
    return getattr(Tensor, name).__get__


_RESHAPES = operators_named(
    *("view", "view_as", "reshape", "reshape_as", "flatten", "unflatten", "squeeze", "unsqueeze")
)
_ELEMENTWISE = operators_named(
    *("__rsub__", "__truediv__", "__rtruediv__", "__itruediv__", "__rdiv__", "__idiv__", "__rpow__", "__ipow__"),
    *("__iadd__", "__isub__", "__imul__", "masked_fill", "masked_fill_", "where", "multiply", "divide", "complex"),
)
"""These are pointwise without being tagged so under their names."""
_IN_PLACE = operators_named(
    *("to", "type", "type_as", "float", "double", "half", "bfloat16", "cpu", "cuda", "contiguous", "detach", "detach_"),
    *("requires_grad_", "view_as_real", "view_as_complex", "dropout", "dropout1d", "dropout2d", "alpha_dropout"),
    *("gelu", "glu", "prelu", "leaky_relu", "leaky_relu_", "elu", "hardswish", "logsigmoid", "softsign"),
    *("layer_norm", "rms_norm", "group_norm", "batch_norm", "instance_norm", "normalize", "softmax", "log_softmax"),
    *("cumsum", "tril", "triu", "split", "chunk", "tensor_split", "split_with_sizes", "narrow", "zero_", "fill_"),
)
"""These leave the entries of their first argument where they are, although they may change, cut or add to them."""
_ALONG_FEATURES = {
    *(F.linear, GROUPED_PRODUCT, F.scaled_dot_product_attention, F.multi_head_attention_forward),
    *operators_named("lstm", "gru", "rnn_tanh", "rnn_relu"),
}
"""Attention's output has the positions of its queries, and nothing of its keys' positions."""
_RULES: dict[Any, Rule] = {
    **dict.fromkeys(_ELEMENTWISE, _broadcast),
    **dict.fromkeys((*_IN_PLACE, *map(_property, ("data", "real", "imag"))), _first_in_place),
    **dict.fromkeys(operators_named("expand", "expand_as", "broadcast_to", "repeat", "tile"), _first_broadcast),
    **dict.fromkeys(_ALONG_FEATURES, partial(_contracting, 0, -1)),
    **dict.fromkeys(operators_named("matmul", "__matmul__", "mm", "bmm"), partial(_product, 0)),
    **dict.fromkeys(operators_named("addmm", "baddbmm"), partial(_product, 1)),
    **dict.fromkeys(operators_named("cat", "concat", "concatenate"), _joined),
    **dict.fromkeys(operators_named("sum", "mean", "amax", "amin", "logsumexp", "select"), partial(_reduced, None)),
    **dict.fromkeys(operators_named("unbind"), partial(_reduced, 0)),
    **dict.fromkeys(operators_named("transpose", "swapaxes", "swapdims"), _transposed),
    **dict.fromkeys((_property("mT"), *operators_named("t")), partial(_transposed, dims=(-2, -1))),
    **dict.fromkeys(operators_named("permute"), _permuted),
    **dict.fromkeys(operators_named("movedim", "moveaxis"), _dim_moved),
    **dict.fromkeys(operators_named("repeat_interleave"), _repeated),
    **dict.fromkeys(operators_named("flip"), _flipped),
    **dict.fromkeys(operators_named("roll"), partial(_reordered, 2, "dims", None)),
    **dict.fromkeys(operators_named("gather", "index_select"), partial(_reordered, 1, "dim", None)),
    **dict.fromkeys(operators_named("topk"), partial(_reordered, 2, "dim", -1)),
    F.conv1d: partial(_contracting, 0, -2),
    F.conv2d: partial(_contracting, 0, -3),
    F.pad: _padded,
    torch.einsum: _einsum,
    torch.stack: _stacked,
    Tensor.__getitem__: _indexed,
}
