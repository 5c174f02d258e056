"""Joining and repeating the features of packed rows."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet.tape.lazy.parts import Packed
from wavelet.tape.lazy.strides import CONTIGUOUS, Strides, strides_of
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import rule
from wavelet.tape.rules.operands import as_rows, leading_part, packed_part


@rule("cat concat concatenate")
def cat_rows(call: OperatorCall, tensors: Sequence[Tensor], dim: int = 0) -> Packed | None:
    """Join features. A cache of keys begins as an empty vector, to which the first keys are joined along the tokens."""
    if (lead := leading_part(call)) is None:
        return None
    parts = [tensor for tensor in tensors if tensor.shape != (0,)]
    empty = [tensor for tensor in tensors if tensor.shape == (0,)]  # these still count for the dtype
    inner = lead.dim_in_rows(dim)
    if inner is None and len(parts) > 1:
        return None
    operands = [as_rows(tensor, lead, broadcasts=False) for tensor in parts]
    rows = call.rows(lambda _, *rows: torch.cat(rows, inner or 0), *operands, *empty)
    return lead.with_rows(rows, joined_strides(tensors))


@rule("stack")
def stack_rows(call: OperatorCall, tensors: Sequence[Tensor], dim: int = 0) -> Packed | None:
    """The new dimension is one of the features."""
    lead = leading_part(call)
    if lead is None or not -len(lead.shape) - 1 <= dim <= len(lead.shape):
        return None
    dim %= len(lead.shape) + 1
    inner = 1 + dim - sum(token_dim < dim for token_dim in lead.dims)
    rows = call.rows(
        lambda _, *rows: torch.stack(rows, inner), *[as_rows(item, lead, broadcasts=False) for item in tensors]
    )
    dims = tuple(token_dim + (token_dim >= dim) for token_dim in lead.dims)
    return lead.with_rows(rows, CONTIGUOUS if all(map(_is_contiguous, tensors)) else None, dims)


@rule("repeat_interleave")
def repeat_features(call: OperatorCall, input: LazyTensor, repeats: Any, dim: int) -> Packed | None:
    """Repeat features, as grouped keys are."""
    part = packed_part(input)
    if part is None or type(repeats) is not int or (inner := part.dim_in_rows(dim)) is None:
        return None
    return part.with_rows(call.rows(lambda _, rows: rows.repeat_interleave(repeats, inner), part.rows), CONTIGUOUS)


def joined_strides(tensors: Sequence[Tensor]) -> Strides:
    """Torch joins into a contiguous tensor, unless all operands look channels-last."""
    return CONTIGUOUS if any(map(_rules_out_channels_last, tensors)) else None


def _strides(tensor: Tensor) -> Strides:
    return tensor.part.strides if type(tensor) is LazyTensor else strides_of(tensor)


def _is_contiguous(tensor: Tensor) -> bool:
    return _strides(tensor) == CONTIGUOUS


def _rules_out_channels_last(tensor: Tensor) -> bool:
    strides = _strides(tensor)
    if tensor.dim() not in (4, 5) or strides == CONTIGUOUS:
        return True
    return strides is not None and tensor.shape[1] > 1 and tensor.shape[-1] > 1 and strides[1] > strides[-1]
