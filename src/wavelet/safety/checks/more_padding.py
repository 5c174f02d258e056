"""Builds heavily padded samples for checks and audits, to expose errors that grow with the padding.

A mean over the padded width is off by 2% if texts of 62 and 64 tokens are trimmed, which 16 bits hide. A later batch
with shorter texts is off by half. So checks and audits also compare samples that are mostly padding.

A model may reject any such samples, so there are three ways to make them, and the first that the model accepts is used:

1. Short texts at a fixed width, which cost little.
2. Texts of an eighth of the batch's own width. These stay within a table of positions that is nearly full.
3. Whole texts at four times their length, for a loss that needs all of their tokens.

A text is shortened in its middle, since its first and last tokens tend to be special, and its labels to be at the end.
For example, ``[101, 5, 6, 7, 8, 9, 102, 0]`` becomes ``[101, 5, 9, 102]`` and 28 zeros.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet.batch.padding import Fill, Side
from wavelet.batch.rows import Rows, fields_of, map_fields
from wavelet.devices.host import derived, on_host, send

LEAST_GRADIENT = 0.01
"""Padded samples prove nothing below this fraction of the real gradient, as when shortening has made two equal."""

_FEW_TOKENS = 64
"""The total tokens of way 1, padding included. So few cost little more than a pass over the weights."""
_SHORTER = 8
"""The ratio of the padded width to the length of a shortened text."""
_WIDER, _LEAST_WIDER = 4, 2
"""The preferred and the smallest ratio of the padded width to the length of a whole text, which costs more."""
_MIN_LENGTH = 3
"""A first token, a last one, and one that depends on the sample."""


class _Shape(NamedTuple):
    """The most real tokens in a row of one side, and the side's padded width."""

    length: int
    width: int


def with_more_padding(rows: Rows, indexes: list[int], sides: Sequence[Side], *, may_widen: bool) -> Iterator[Rows]:
    """Yield some samples of a batch in each of the three ways that differs from the earlier ones.

    The samples never have more tokens than the batch. Without ``may_widen``, they are no wider than its longest text.

    Args:
        rows: The batch, with the function that selects its samples.
        indexes: The samples to shorten and pad.
        sides: The groups of the batch's tensors that are padded together, with their padding values.
    """
    fields = fields_of(rows.batch)
    chosen = fields_of(rows.select(indexes))
    shapes_by_side = [_shapes_for(side, fields, chosen, may_widen=may_widen) for side in sides]
    pointers = _pointers(sides, fields)
    for shapes in dict.fromkeys(zip(*shapes_by_side, strict=True)):
        if any(shape.width >= _LEAST_WIDER * shape.length for shape in shapes):
            yield rows.subset(indexes, partial(_padded, sides=sides, shapes=shapes, pointers=pointers))


def fully_trimmed(sides: Sequence[Side]) -> list[Side]:
    """Lower the sides' ``min_width``, since the padding that real microbatches keep would hide most of an error."""
    return [side._replace(min_width=_MIN_LENGTH) for side in sides]


def _shapes_for(
    side: Side, fields: Mapping[str, Tensor], chosen: Mapping[str, Tensor], *, may_widen: bool
) -> list[_Shape]:
    """Return a side's shape in each of the three ways, given the fields of the batch and of the ``chosen`` samples."""
    lengths = _lengths(side, fields)
    chosen_lengths = _lengths(side, chosen)
    num_rows = len(chosen_lengths)
    own_width = (side.width(fields) or 0) if may_widen else int(lengths.max())
    max_width = own_width * len(lengths) // num_rows if may_widen else own_width
    least_width = max(_FEW_TOKENS // num_rows, _SHORTER * _MIN_LENGTH)
    # In a large batch, a wider row costs little beside the others, and shows an error that follows the width itself.
    cheap_width = min(max_width, max(least_width, min(own_width, max_width // _SHORTER)))
    longest = max(1, int(chosen_lengths.max()))
    return [
        *(_Shape(min(width, max(_MIN_LENGTH, width // _SHORTER)), width) for width in (cheap_width, own_width)),
        _Shape(longest, min(max_width, _WIDER * longest)),
    ]


def _lengths(side: Side, fields: Mapping[str, Tensor]) -> Tensor:
    return side._replace(min_width=0).lengths(fields)


def _pointers(sides: Sequence[Side], fields: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the fields that may hold lengths or indexes of tokens, each with the side whose lengths are closest.

    They must shrink with the texts. A class label may be mistaken for such a field, and then becomes another valid
    label.
    """
    lengths = [_lengths(side, fields) for side in sides]
    in_sides = {name for side in sides for name in side.fills}
    pointers = {}
    for name, field in fields.items():
        if name in in_sides or field.dtype not in (torch.int32, torch.int64) or field.dim() not in (1, 2):
            continue
        fitting = [index for index, side_lengths in enumerate(lengths) if _is_within(on_host(field), side_lengths)]
        if fitting:
            pointers[name] = min(fitting, key=lambda index: int(lengths[index].sum()))
    return pointers


def _is_within(values: Tensor, lengths: Tensor) -> bool:
    return len(values) == len(lengths) and bool((values <= _beside(lengths, values)).all())


def _beside(values: Tensor, field: Tensor) -> Tensor:
    """Move values for a field's leading dimensions to its device, and reshape them to broadcast against it."""
    return send(values, field.device).view(*values.shape, *[1] * (field.dim() - values.dim()))


def _padded(batch: Any, sides: Sequence[Side], shapes: Sequence[_Shape], pointers: Mapping[str, int]) -> Any:
    """Return a batch whose sides have these shapes."""
    fields = fields_of(batch)
    lengths = [_lengths(side, fields) for side in sides]
    changed = {}
    for side, side_lengths, shape in zip(sides, lengths, shapes, strict=True):
        for name, fill in side.fills.items():
            change = partial(_padded_field, fill=fill, left=side.left, lengths=side_lengths, shape=shape)
            changed[name] = derived(fields[name], change)
    for name, index in pointers.items():
        changed[name] = derived(fields[name], partial(_shifted, lengths=lengths[index], shape=shapes[index]))
    return map_fields(batch, changed.get)


def _shifted(pointer: Tensor, *, lengths: Tensor, shape: _Shape) -> Tensor:
    """Map token indexes into the shortened texts. A removed token maps to the first token after the gap."""
    kept = lengths.clamp(max=shape.length)
    in_tail = torch.maximum(pointer - _beside(lengths - kept, pointer), _beside(kept // 2, pointer))
    return torch.minimum(pointer, in_tail).to(pointer.dtype)


def _padded_field(field: Tensor, *, fill: Fill, left: bool, lengths: Tensor, shape: _Shape) -> Tensor:
    """Shorten the rows of a field, which have these ``lengths``, and pad them."""
    field = field.detach().flip(1) if left else field.detach()
    columns = torch.arange(shape.width, device="cpu")
    kept = lengths.clamp(max=shape.length)[:, None]
    is_padding = columns >= kept
    if fill is None:  # positions count on without a gap, and then repeat
        sources = torch.minimum(columns, (kept - 1).clamp(min=0))
    else:
        sources = torch.where(columns < kept // 2, columns, columns + lengths[:, None] - kept)
        sources.masked_fill_(is_padding, field.size(1) - 1)  # `MASKED` ids go on as they end
    rows = torch.arange(len(field), device="cpu")[:, None]
    padded = field[send(rows, field.device), send(sources, field.device)]
    if isinstance(fill, (int, float)):
        padded.masked_fill_(_beside(is_padding, field), fill)
    return padded.flip(1) if left else padded
