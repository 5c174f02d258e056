"""Brings the operands of one call into the same form: as rows of the same tokens, or as dense values with marks."""

import functools
import operator
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet.tape.forward import here
from wavelet.tape.lazy.parts import FinalZeros, Marked, Packed, packed_along, with_dims
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import laid_out, without_gaps
from wavelet.tape.lazy.substitute import replaced
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import token_dims
from wavelet.tape.operators.call import OperatorCall

HIDDEN = -1e30
"""A softmax gives no weight to a score to which so much was added, whatever finite value the padding has."""


def packed_part(value: Any) -> Packed | None:
    """Return the part of a lazy tensor that has packed rows, and None for any other value."""
    return value.part if type(value) is LazyTensor and type(value.part) is Packed else None


def leading_part(call: OperatorCall) -> Packed | None:
    """Return the packed operand with the fewest real tokens, which are the only ones that a result can have."""
    lead = None
    for lazy in call.lazies:
        part = lazy.part
        if type(part) is Packed and (lead is None or part.tokens.count < lead.tokens.count):
            lead = part
    return lead


def by_token(lazy: LazyTensor, num_features: int = 1) -> Packed | None:
    """Return a tensor as rows that hold its last dimensions whole. None if it is all known, or no token is."""
    part = lazy.part
    num_leading = len(part.shape) - num_features
    if type(part) is Packed and max(part.dims) < num_leading:
        return part
    return None if part.is_known else packed_along(part, token_dims(part.shape, range(num_leading)))


def as_rows(value: Tensor, lead: Packed, *, broadcasts: bool) -> Any:
    """Return an operand for the rows of ``lead``: its own rows, or a tensor that all rows share.

    Raises:
        LookupError: The operand does not fit, or is not known for all of these rows.
    """
    num_dims = len(lead.shape)
    if type(value) is LazyTensor:
        part = value.part
        if part is lead:
            return lead.rows
        has_same_tokens = len(part.shape) == num_dims and all(part.shape[dim] == lead.shape[dim] for dim in lead.dims)
        if has_same_tokens and (rows := part.rows_for(lead.tokens, lead.dims)) is not None:
            return rows
        if not part.is_known:
            raise LookupError
        value = part.marked().values
    if broadcasts and value.dim() < num_dims - max(lead.dims):
        return value
    value = with_dims(value, num_dims) if broadcasts else value
    sizes, grid = [value.shape[dim] for dim in lead.dims], lead.grid
    fits = all(size == full or (broadcasts and size == 1) for size, full in zip(sizes, grid, strict=True))
    if value.dim() != num_dims or not fits:
        raise LookupError
    if max(sizes) == 1:
        return value.squeeze(lead.dims)[None]
    return LazyRows(lead.tokens.pack(value, lead.dims, grid))


def on_rows(call: OperatorCall, lead: Packed) -> LazyRows:
    """Repeat a call that broadcasts its operands, with the rows of ``lead`` in the place of each tensor."""
    func, num_args, names = call.func, len(call.args), tuple(call.kwargs)
    given = (*call.args, *call.kwargs.values())
    operands = [as_rows(value, lead, broadcasts=True) if isinstance(value, Tensor) else value for value in given]
    if not names:
        return call.rows(lambda _, *rows: func(*rows), *operands)
    return call.rows(
        lambda _, *rows: func(*rows[:num_args], **dict(zip(names, rows[num_args:], strict=True))), *operands
    )


class DenseOperands:
    """The arguments of a call, with dense values in the place of each lazy tensor.

    Args:
        call: The call.
        refills: Whether the stand-ins are set to 1. They are finite anyway, but might be zero or negative, from which
            a logarithm or a division would send NaN to the gradients.
        keeps_layout: Whether the values get the plain loop's order in memory, by which torch may choose its kernel.
    """

    def __init__(self, call: OperatorCall, *, refills: bool = False, keeps_layout: bool = False) -> None:
        self._parts = {id(lazy): lazy.part.marked() for lazy in call.lazies}
        self._refills, self._keeps_layout = refills, keeps_layout
        self.tokens = call.lazies[0].part.tokens
        self.args, self.kwargs = replaced((call.args, call.kwargs), self.values)

    def part(self, value: Any) -> Marked | None:
        """Return the dense part of a lazy argument, and None for any other."""
        return self._parts.get(id(value))

    def values(self, value: Any) -> Any:
        """Return the values of an argument, with stand-ins for those that are unknown."""
        part = self.part(value)
        if part is None:
            return value
        values = part.values
        if self._refills and part.unknown is not None:
            values = values.masked_fill(part.unknown, 1)
        if self._keeps_layout and (strides := without_gaps(part.shape, part.strides)) is not None:
            values = laid_out(values, strides)
        return values

    def unknown(self, value: Any) -> Tensor | None:
        """Return the marks of an argument, or None if all of it is known."""
        part = self.part(value)
        return None if part is None else part.unknown


def either(marks: Iterable[Tensor | None]) -> Tensor | None:
    """Return the union of some marks, of which None is empty."""
    present: Sequence[Tensor] = [mask for mask in marks if mask is not None]
    return functools.reduce(operator.or_, present) if present else None


def has_final_zeros(factor: Any) -> bool:
    """Whether a zero in this factor makes a product zero, with a derivative that does not show the other factor.

    A trained factor gets the other one as its gradient, even where it is zero.
    """
    if not isinstance(factor, Tensor):
        return False
    if zeros_of(factor) is not None:
        return True
    if here.block is not None and here.block.is_reentrant and factor.is_floating_point():
        return False  # its forward has no graph that would show what is trained
    like = factor.part.like if type(factor) is LazyTensor else factor
    return not (like.requires_grad and torch.is_grad_enabled())


def zeros_of(value: Any) -> FinalZeros | None:
    """Return the `FinalZeros` of a lazy tensor that has some."""
    return value.part.zeros if type(value) is LazyTensor else None
