"""Operators that only move dense entries, in any way. The same call moves their marks."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.tape.lazy.parts import Marked
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import rule
from wavelet.tape.recording.held import distinct_part
from wavelet.tape.recording.tape import as_results
from wavelet.tape.rules.indexing import is_basic
from wavelet.tape.rules.joining import joined_strides
from wavelet.tape.rules.operands import DenseOperands
from wavelet.tape.rules.views import PERMUTING, RESHAPING, SPLITTING, geometry_of_view, may_return_view

_RESHAPING = frozenset(RESHAPING.split())


@rule(*PERMUTING)
@rule(f"{RESHAPING} {SPLITTING} expand broadcast_to tensor_split getitem narrow select unbind")
@may_return_view
def view_values(call: OperatorCall, input: LazyTensor, *args: Any, **options: Any) -> Any:
    """Take a view of the values and of the marks. The values need not have the plain loop's strides."""
    if call.func is Tensor.__getitem__ and not is_basic(args[0]):
        return None
    if (views := geometry_of_view(call)) is input:
        return input
    part = input.part.marked()

    def move(tensor: Tensor) -> Sequence[Tensor]:
        if call.name in _RESHAPING:
            return [tensor.reshape(views.shape)]
        return as_results(call.func(tensor, *args, **options))

    geometries = views if type(views) is list else [views]
    unknown, hidden = (_moved_marks(move, marks, part.shape, len(geometries)) for marks in (part.unknown, part.hidden))
    results = [
        Marked(values, marks, part.tokens, view.strides, hidden=low, zeros=part.zeros, stays_lazy=part.stays_lazy)
        for values, marks, low, view in zip(move(part.values), unknown, hidden, geometries, strict=True)
    ]
    if type(views) is list:
        return tuple(results)
    if call.name in _RESHAPING and views.strides == CONTIGUOUS and results[0].is_known:
        results[0].values = results[0].values.clone()  # where torch copies, the result may become an ordinary tensor
    return results[0]


def _moved_marks(
    move: Callable[[Tensor], Sequence[Tensor]], marks: Tensor | None, shape: torch.Size, count: int
) -> Sequence[Tensor | None]:
    return [None] * count if marks is None else [distinct_part(moved) for moved in move(marks.expand(shape))]


@rule(
    "getitem gather index_select take_along_dim masked_select repeat tile repeat_interleave roll flip tril triu", F.pad
)
@may_return_view
def copy_values(call: OperatorCall, input: LazyTensor, *args: Any, **options: Any) -> Marked | None:
    """Copy entries to places that do not depend on a lazy tensor."""
    if type(input) is not LazyTensor or len(call.lazies) > 1:
        return None
    part = input.part.marked()
    values = call.func(part.values, *args, **options)
    if values.untyped_storage() is part.values.untyped_storage():  # as for an index that is a tensor without dimensions
        call.may_alias(input)
        strides = None
    else:
        strides = call.strides_of_copy()
    unknown = None
    if part.unknown is not None:
        for_marks = {**options, "value": None} if call.func is F.pad else options
        unknown = call.func(part.unknown.expand(part.shape), *args, **for_marks)
    return Marked(values, unknown, part.tokens, strides, zeros=part.zeros)


@rule("cat concat concatenate stack")
def join_values(call: OperatorCall, tensors: Sequence[Tensor], dim: int = 0) -> Marked:
    """Join tensors along any dimension, such as a prefix and the tokens."""
    dense = DenseOperands(call)
    values = call.func(dense.args[0], dim)
    parts, unmarked = [dense.part(item) for item in tensors], values.new_zeros((), dtype=torch.bool)

    def joined(marks: list[Tensor | None]) -> Tensor | None:
        if all(mask is None for mask in marks):
            return None
        pairs = zip(marks, tensors, strict=True)
        result: Tensor = call.func(
            [(unmarked if mask is None else mask).expand(item.shape) for mask, item in pairs], dim
        )
        return result

    unknown = joined([None if part is None else part.unknown for part in parts])
    hidden = joined([None if part is None else part.hidden for part in parts])
    is_stacked_images = call.name == "stack" and values.dim() in (4, 5)
    strides = call.strides_of_copy() if is_stacked_images else joined_strides(tensors)
    return Marked(values, unknown, dense.tokens, strides, hidden=hidden)
