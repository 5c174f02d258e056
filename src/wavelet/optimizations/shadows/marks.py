"""The marks that say which entries of a tensor are made up, and from which skipped token.

For example, a text of two tokens is padded to four. Each feature of its activations has the marks
``[KNOWN, KNOWN, FIRST_POSITION + 2, FIRST_POSITION + 3]``. A sum over the features keeps those marks, and a sum over
the tokens is `MIXED`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce

import torch
from torch import Tensor

from wavelet.batch.layouts import Layout

DTYPE = torch.int16
KNOWN = 0
"""The entry has the plain loop's value."""
MASKED = 1
"""The entry is made up, but an additive mask dwarfs that part. Its true value lies between half and twice its own."""
FIRST_POSITION = 2
"""The entry is made up, and descends from the skipped token at position 0. Later positions have the next numbers."""
MIXED = torch.iinfo(DTYPE).max
"""The entry is made up, and belongs to no single position."""


def marks_of_tokens(layout: Layout) -> Tensor:
    """Return the marks of a layout's tokens, in the shape (samples, tokens)."""
    positions = torch.arange(layout.grid[1], device="cpu")
    marks = (FIRST_POSITION + positions).clamp(max=MIXED).to(DTYPE)
    return marks * ~layout.real.view(layout.grid)


def uniform(mark: int) -> Tensor:
    """Return marks that broadcast to any shape."""
    return torch.full((), mark, dtype=DTYPE, device="cpu")


def mixed_where(is_made_up: Tensor) -> Tensor:
    """Return `MIXED` where a mask is true, and `KNOWN` elsewhere."""
    return is_made_up.to(DTYPE) * MIXED


def has_made_up(marks: Tensor) -> bool:
    """Whether any mark is not `KNOWN`."""
    return marks.numel() > 0 and bool(marks.amax())


def merged(operands: Sequence[Tensor]) -> Tensor:
    """Return the marks of entries that depend on the same entry of each operand."""
    return reduce(_merged_pair, operands)


def merged_along(marks: Tensor, dims: list[int]) -> Tensor:
    """Return the marks of entries that depend on all entries along some dimensions, which get the size 1."""
    highest = marks.amax(dims, keepdim=True)
    if torch.equal(highest, marks.amin(dims, keepdim=True)):  # as along the features
        return highest
    lowest_position = torch.where(marks > MASKED, marks, highest).amin(dims, keepdim=True)
    return highest.masked_fill(lowest_position != highest, MIXED)


def with_dims(marks: Tensor, num_dims: int) -> Tensor:
    """Append dimensions of size 1, so that the marks of tokens broadcast over their features."""
    return marks.reshape(*marks.shape, *[1] * (num_dims - marks.dim()))


def _merged_pair(first: Tensor, second: Tensor) -> Tensor:
    if torch.equal(first, second):
        return first
    are_different_positions = (first > MASKED) & (second > MASKED) & (first != second)
    return torch.maximum(first, second).masked_fill(are_different_positions, MIXED)
