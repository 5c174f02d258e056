"""Operators that keep each value in its place: casts, copies, dropout, and new tensors of the same form."""

import enum
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.devices.dropout import Mask
from wavelet.tape.kernels.dropout import takes_dropout
from wavelet.tape.kernels.repeated_masks import draw_mask
from wavelet.tape.lazy.parts import KnownPart, Marked, Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS, Strides, laid_out, without_gaps
from wavelet.tape.lazy.substitute import replaced
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import rule


class StepRole(enum.Enum):
    """What a waiting operator does, for the rule that fuses an output layer with its loss."""

    KEEPS_VALUES = enum.auto()


def mapped(
    call: OperatorCall,
    part: KnownPart,
    convert: Callable[[Tensor], Tensor],
    strides: Strides,
    *,
    is_exact: bool = False,
) -> KnownPart:
    """Apply a function that keeps each value and each gradient, up to rounding unless it ``is_exact``."""
    if isinstance(part, Packed):
        role = StepRole.KEEPS_VALUES if is_exact else None
        return part.with_rows(call.rows(lambda _, rows: convert(rows), part.rows, role=role), strides)
    values = convert(part.values)
    if values is part.values:
        values = values.clone()
    if not values.is_floating_point():
        return Marked(values, part.unknown, part.tokens, strides)
    return Marked(
        values, part.unknown, part.tokens, strides, hidden=part.hidden, zeros=part.zeros, stays_lazy=part.stays_lazy
    )


def _empty_like(lazy: LazyTensor) -> Tensor:
    return lazy.part.like.new_empty(0)


@rule("to type type_as cpu float double half bfloat16 long int bool")
def cast(call: OperatorCall, input: Any, *args: Any, **options: Any) -> Any:
    """Convert the dtype. An operand that only names a dtype and a device is not read."""
    args, options = replaced((args, options), _empty_like)
    if type(input) is not LazyTensor:
        return call.func(input, *args, **options)
    asks_for_name = call.func is Tensor.type and not args and not options
    if "memory_format" in options or asks_for_name:
        return None
    part, source = input.part, _empty_like(input)
    target = call.func(source, *args, **options)
    if target is source:
        return input
    if target.device != source.device:
        return None
    dtype = target.dtype
    call.replay_as(Tensor.to, input, dtype, copy=True)
    strides = without_gaps(part.shape, part.strides)
    return mapped(call, part, lambda values: values.to(dtype, copy=True), strides, is_exact=dtype == torch.float32)


@rule("contiguous")
def contiguous(call: OperatorCall, input: LazyTensor) -> Any:
    """The rows are not copied, since no write ever reaches them."""
    part = input.part
    if part.strides == CONTIGUOUS:
        return input
    if part.strides is None:
        if part.like.requires_grad and not torch.is_grad_enabled():  # torch may return the tensor, with its graph
            return None
        call.may_alias(input)
    keep = (lambda values: values) if torch.is_grad_enabled() else Tensor.clone  # a view would keep the graph
    return mapped(call, part, keep, CONTIGUOUS, is_exact=True)


@rule("clone")
def clone(call: OperatorCall, input: LazyTensor) -> KnownPart:
    """Copy what is known."""
    part = input.part
    return mapped(call, part, Tensor.clone, without_gaps(part.shape, part.strides), is_exact=True)


@rule("detach", Tensor.data.__get__)  # type: ignore[attr-defined]
def detach(call: OperatorCall, input: LazyTensor) -> KnownPart:
    """The result is an alias without a graph."""
    call.may_alias(input)
    part = input.part
    if isinstance(part, Marked):
        return Marked(part.values.detach(), part.unknown, part.tokens, part.strides, hidden=part.hidden)
    return mapped(call, part, Tensor.detach, part.strides)


@rule("requires_grad_")
def require_gradient(call: OperatorCall, input: LazyTensor, requires_grad: bool = True) -> LazyTensor | None:
    """Only a call that changes nothing has a rule."""
    return input if requires_grad == input.part.like.requires_grad else None


@rule("is_contiguous")
def is_contiguous(call: OperatorCall, input: LazyTensor) -> bool | None:
    """Answer from the plain loop's strides, if these are known."""
    return None if input.part.strides is None else input.part.strides == CONTIGUOUS


@rule("zeros_like ones_like full_like empty_like")
def constant_like(call: OperatorCall, input: LazyTensor, *args: Any, **options: Any) -> Marked | None:
    """The result stays lazy, since the program will probably write a lazy tensor into it."""
    part = input.part
    if len(call.lazies) > 1 or options.keys() - {"dtype", "device", "fill_value"}:
        return None
    func = torch.zeros_like if call.func is torch.empty_like else call.func  # the replay must give the same values
    call.replay_as(func, input, *args, **options)
    values = func(part.like.new_empty(()).expand(part.shape), *args, **options)
    if values.device != part.like.device:
        return None
    return Marked(values, None, part.tokens, without_gaps(part.shape, part.strides), stays_lazy=True)


@rule("new_zeros new_ones new_full new_empty new_tensor")
def new_constant(call: OperatorCall, input: LazyTensor, *args: Any, **options: Any) -> Any:
    """These read only the dtype and the device."""
    if len(call.lazies) > 1 or type(input) is not LazyTensor:
        return None
    func = Tensor.new_zeros if call.func is Tensor.new_empty else call.func  # an audit compares the values
    call.replay_as(func, input, *args, **options)
    return func(_empty_like(input), *args, **options)


@rule("", F.dropout)
def dropout(call: OperatorCall, input: LazyTensor, *, p: float, training: bool, inplace: bool) -> Any:
    """Drop the entries that an ordinary tensor of this shape would lose here, from the same random state."""
    part = input.part
    if not 0 <= p < 1 or type(training) is not bool:
        return None
    if not p or not training:
        return input
    strides = without_gaps(part.shape, part.strides)
    if takes_dropout(part.like):
        mask = draw_mask(call.forward, p, part.shape)
        call.forward.savings.kernels["fast dropout"] += 1
        call.replay_as(mask.apply, input)
        if isinstance(part, Packed):
            return part.with_rows(call.rows(_dropping(mask, part.without_values()), part.rows), strides)
        return Marked(mask.apply(part.values), part.unknown, part.tokens, strides, zeros=part.zeros)
    if strides is None or not part.like.is_floating_point():  # torch draws its mask in the order of the memory
        return None
    factors = F.dropout(laid_out(part.like.new_ones(part.shape), strides), p)
    call.replay_as(torch.mul, input, factors)
    if isinstance(part, Packed):
        factors_of_rows = LazyRows(part.gathered(None, factors))
        return part.with_rows(call.rows(lambda _, *rows: torch.mul(*rows), part.rows, factors_of_rows), strides)
    return Marked(part.values * factors, part.unknown, part.tokens, strides, zeros=part.zeros)


def _dropping(mask: Mask, geometry: Packed) -> Callable[[Tensor | None, Tensor], Tensor]:
    def drop(wanted: Tensor | None, rows: Tensor) -> Tensor:
        if not len(rows):
            return rows.clone()
        return (rows * geometry.gathered(wanted, mask.kept(geometry.shape))).mul_(mask.gain)

    return drop
