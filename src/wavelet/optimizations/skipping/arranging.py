"""Keeps tokens packed through the operators between a linear layer and attention, by returning `Arranged` tensors.

An `Arranged` tensor has the padded tensor's shape but no values, and can compute a row for each real token on demand. A
call is translated into one on packed rows: a view by `views`, and arithmetic here. Unless it is sure to leave every
token's features with that token, it has no translation, and runs on unpacked tensors.

For example, queries of shape (2, 4, 5, 8) are multiplied by cosines of shape (1, 1, 5, 8). With 8 real tokens, that
becomes a product of (8, 4, 8) and (8, 1, 8).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet.batch.layouts import Layout
from wavelet.optimizations.ledger import PACKED_ATTENTION, Ledger
from wavelet.optimizations.skipping.arguments import (
    ARITHMETIC,
    NORMS,
    TOKEN_WISE,
    operators_named,
    runs_over_features,
    treats_rows_alike,
)
from wavelet.optimizations.skipping.arranged import LAZY_TYPES, Arranged, Constant, PackedStep
from wavelet.optimizations.skipping.deferred import MAX_DEPTH, BlockScope, Deferred
from wavelet.optimizations.skipping.postponed import CallContext, Postponed, TensorType
from wavelet.optimizations.skipping.rows import ComputedRows
from wavelet.optimizations.skipping.views import SPLITS_FEATURES, VIEWS, TokenForm, translate_view


class _Translation(NamedTuple):
    """A call on packed rows (None if they stay unchanged), its operands, and its result's dimension of positions."""

    on_rows: Postponed | None
    operands: Sequence[Arranged | Constant]
    position_dim: int


def arrange(ledger: Ledger, scope: BlockScope, func: Any, args: Any, kwargs: Any) -> Any:
    """Return the result of an operator on lazy tensors as `Arranged` ones; None if it needs ordinary tensors.

    Args:
        ledger: The record of the current attempt, which gets a failure if an operand changes before the operator runs.
        scope: The running checkpointed block, or else the whole forward. The operator is deferred at most until its
            end.
    """
    if func in VIEWS:
        return _view(ledger, scope, func, args, kwargs)
    translate = _HANDLERS.get(func)
    if translate is None:
        return None
    first = None
    for operand in args[0] if translate is _join else args:
        if type(operand) in LAZY_TYPES:
            if not _is_usable(operand, scope) or (first is not None and not _has_same_tokens(operand, first)):
                return None
            first = operand if first is None else first
    if first is None or (first is not args[0] and translate not in (_arithmetic, _join)):
        return None
    translation = translate(first, func, args, kwargs)
    if type(translation) is not _Translation:
        return translation
    return _result(ledger, scope, (func, args, kwargs), translation, first.token_layout)


def of_attention(ledger: Ledger, scope: BlockScope, layout: Layout, output: Tensor) -> Arranged:
    """Return attention's output of shape (samples, heads, queries, features), given its packed rows."""

    def unpack() -> Any:
        dense = ComputedRows(ledger, layout, output.flatten(1)).unpacked()
        return dense.unflatten(2, output.shape[1:]).transpose(1, 2)

    step = PackedStep((unpack, (), {}), lambda: output, (), None, scope)
    form = TokenForm.of(layout.grid, 2, TensorType.of_rows(output))
    return Arranged.of(step, None, layout, form, requires_grad=output.requires_grad)


def are_packed_heads(tensors: Sequence[Any]) -> bool:
    """Whether a query, a key and a value are `Arranged` as attention takes them, and can still give their rows."""
    return len(tensors) == 3 and all(
        type(tensor) is Arranged
        and tensor.step.is_waiting
        and (len(tensor.form.shape), tensor.form.position_dim) == (4, 2)
        for tensor in tensors
    )


def _is_usable(operand: Any, scope: BlockScope) -> bool:
    """Whether a tensor is `Arranged`, and cannot have been written."""
    if type(operand) is not Arranged or not operand.step.is_waiting or operand.step.scope is not scope:
        return False
    return operand.step.depth < MAX_DEPTH and _passes_gradient_on(operand)


def _passes_gradient_on(operand: Tensor) -> bool:
    """False for a trained operand under ``no_grad``, whose view would require a gradient but pass none on."""
    return torch.is_grad_enabled() or not operand.requires_grad


def _has_same_tokens(operand: Arranged, other: Arranged) -> bool:
    form, other_form = operand.form, other.form
    is_alike = len(form.shape) == len(other_form.shape) and form.position_dim == other_form.position_dim
    return is_alike and operand.token_layout is other.token_layout


def _may_split_features(values: Any, scope: BlockScope) -> bool:
    """Whether a tensor is `Deferred`, cannot have been written, and gains from staying packed."""
    if type(values) is not Deferred or values.source.is_unpacked or values.source.scope is not scope:
        return False
    layout = values.source.layout
    # Without padding nothing would be saved. Copies of a prefix are compared after attention, which shows it causal.
    is_worthwhile = layout.num_skipped > 0 and not layout.num_shared
    return is_worthwhile and values.tokens == layout.grid and _passes_gradient_on(values)


def _view(ledger: Ledger, scope: BlockScope, func: Any, args: Any, kwargs: Any) -> Any:
    values = operand = args[0]
    if _is_usable(values, scope):
        layout, form = values.token_layout, values.form
    elif func in SPLITS_FEATURES and _may_split_features(values, scope):
        operand = values.source.rows()
        layout, form = operand.layout, TokenForm(values.shape, 1, operand.row_type)
        values.source.call_after_unpacking(scope.flush_steps)
    else:
        return None
    view = translate_view(func, form, args[1:], kwargs)
    if view is None:
        return None
    ledger.note_arranged()
    on_rows, results = view
    step = PackedStep((func, args, kwargs), on_rows, (operand,), None, scope)
    requires_grad = values.requires_grad
    if isinstance(results, TokenForm):
        return Arranged.of(step, None, layout, results, requires_grad=requires_grad)
    parts = (Arranged.of(step, place, layout, part, requires_grad=requires_grad) for place, part in enumerate(results))
    return tuple(parts)


def _result(ledger: Ledger, scope: BlockScope, call: Any, translation: _Translation, layout: Layout) -> Arranged | None:
    """Make the step for a call, and return what stands for its result."""
    on_rows, operands, position_dim = translation
    reads = [] if on_rows is None else on_rows.reads.copy()
    if not LAZY_TYPES.isdisjoint(map(type, reads)):
        return None
    row_types = []
    requires_grad = False
    for operand in operands:
        if isinstance(operand, Constant):
            reads.append(operand.tensor)
            row_types.append(operand.row_type)
        else:
            requires_grad |= operand.requires_grad
            row_types.append(operand.form.row_type)
    for tensor in reads:
        requires_grad |= tensor.requires_grad

    context = CallContext(ledger, reads, part=PACKED_ATTENTION)
    row_type = row_types[0] if on_rows is None else on_rows.result_type(row_types, context.autocast)
    step = PackedStep(call, on_rows, operands, context, scope)
    form = TokenForm.of(layout.grid, position_dim, row_type)
    return Arranged.of(step, None, layout, form, requires_grad=requires_grad and context.has_gradients)


def _join(first: Arranged, func: Any, args: Any, kwargs: Any) -> _Translation | None:
    """Handle ``cat`` and ``stack``. A key-value cache joins its first entry to an empty tensor."""
    if kwargs.keys() - {"dim"}:
        return None
    given = args[1] if len(args) > 1 else kwargs.get("dim", 0)
    parts = [part for part in args[0] if type(part) is Arranged]
    others = [part for part in args[0] if type(part) is not Arranged]
    form = first.form
    if func is torch.stack:
        if others or type(given) is not int:
            return None
        is_before_positions = given % (len(form.shape) + 1) <= form.position_dim
        form = form._replace(shape=(*form.shape, 1), position_dim=form.position_dim + is_before_positions)
    elif others and not all(_adds_nothing(other, first) for other in others):
        return None
    elif len(parts) == 1:
        return _Translation(None, parts, form.position_dim)
    dim = form.packed_dim(given)
    if dim is None:
        return None
    gaps = range(2, 2 + len(parts))
    return _Translation(Postponed(_join_rows, (func, dim, *parts), {}, gaps), parts, form.position_dim)


def _adds_nothing(part: Any, like: Tensor) -> bool:
    return type(part) is Tensor and not part.numel() and not part.requires_grad and part.dtype == like.dtype


def _join_rows(func: Any, dim: int, *parts: Tensor) -> Any:
    return func(parts, dim)


def _cast(values: Arranged, func: Any, args: Any, kwargs: Any) -> _Translation | Arranged | None:
    """Handle ``float()``, ``to(dtype)`` and ``type_as(other)``."""
    options = [*args[1:], *kwargs.values()]
    if func is Tensor.float and not options:
        dtype = torch.float32
    elif len(options) == 1:
        dtype = options[0]
        if func is Tensor.type_as and dtype.device == values.device:
            dtype = dtype.dtype
    else:
        return None
    if not isinstance(dtype, torch.dtype) or not dtype.is_floating_point:
        return None
    if dtype == values.dtype:
        return values
    return _Translation(Postponed(Tensor.to, (None, dtype), {}, (0,)), (values,), values.form.position_dim)


def _on_last_dim(
    is_suitable: Callable[[Any, Any, Any], bool], values: Arranged, func: Any, args: Any, kwargs: Any
) -> _Translation | None:
    """Handle an operator that works on each vector along the last dimension by itself."""
    shape, position_dim, _ = values.form
    if position_dim == len(shape) - 1 or not is_suitable(func, args, kwargs):
        return None
    return _Translation(Postponed(func, args, kwargs, (0,)), (values,), position_dim)


def _arithmetic(first: Arranged, func: Any, args: Any, kwargs: Any) -> _Translation | None:
    """Handle sums, differences, products and quotients, whose ordinary operands are broadcast over the tokens."""
    if kwargs and any(isinstance(option, Tensor) for option in kwargs.values()):
        return None
    shape, position_dim, _ = first.form
    num_dims_behind_positions = len(shape) - 1 - position_dim
    gaps = []
    operands: list[Arranged | Constant] = []
    for index, arg in enumerate(args):
        if type(arg) is Arranged:
            operands.append(arg)
        elif isinstance(arg, Tensor) and arg.dim() > num_dims_behind_positions:
            if not _has_entry_for_each_token(arg, first.form):
                return None
            operands.append(Constant(arg, first.form, first.token_layout))
        else:
            continue
        gaps.append(index)
    return _Translation(Postponed(func, args, kwargs, gaps), operands, position_dim)


def _has_entry_for_each_token(tensor: Tensor, form: TokenForm) -> bool:
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_nested
    if not is_dense or tensor.dim() > len(form.shape):
        return False
    sizes = (1,) * (len(form.shape) - tensor.dim()) + tensor.shape
    return sizes[0] in (1, form.shape[0]) and sizes[form.position_dim] in (1, form.shape[form.position_dim])


_HANDLERS: dict[Any, Callable[..., Any]] = {
    **dict.fromkeys(operators_named("cat", "concat", "stack"), _join),
    **dict.fromkeys((Tensor.to, Tensor.float, Tensor.type_as), _cast),
    **dict.fromkeys(TOKEN_WISE | NORMS, partial(_on_last_dim, treats_rows_alike)),
    **dict.fromkeys(operators_named("mean", "sum"), partial(_on_last_dim, runs_over_features)),
    **dict.fromkeys(ARITHMETIC, _arithmetic),
}
