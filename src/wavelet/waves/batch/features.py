"""Padding in sequences of floats, such as audio and time series, which have no id that shows it.

A mask shows it as it does for tokens. Otherwise a vector of lengths does, if the sequences hold one value beyond them.
Zeros alone do not, since they may be silence, and a model that is not told of them computes with them.

For example, features of shape (2, 5, 80) come with the lengths ``[3, 5]``. They are padded if ``features[0, 3:]`` holds
only zeros. The labels ``[3, 5]`` of two unpadded sequences fail that test.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from wavelet.devices.host import on_host

_MIN_RUN = 8
"""Fewer zeros at the end of a sequence may well be data."""


def find_lengths(sequences: Iterable[Tensor], fields: Mapping[str, Tensor]) -> str:
    """Return the name of the field that holds the lengths of one of some padded tensors, or an empty string."""
    for sequence in filter(is_readable_sequence, sequences):
        for name, field in fields.items():
            is_integer = field.dtype in (torch.int32, torch.int64)
            if is_integer and field.shape == sequence.shape[:1] and _ends_at(sequence.detach(), on_host(field)):
                return name
    return ""


def unmarked_padding(fields: Mapping[str, Tensor]) -> str:
    """Return the name of a sequence of which only some rows end in zeros, or an empty string."""
    for name, field in fields.items():
        if not is_readable_sequence(field) or field.dim() > 3 or field.size(1) <= _MIN_RUN or not field.numel():
            continue
        ends = field[:, -_MIN_RUN:].flatten(1)
        if not ends.any(1).all() and ends.all(1).any():  # a sparse table has zeros at the end of every row
            return name
    return ""


def is_readable_sequence(field: Tensor) -> bool:
    """Whether it may be a sequence of floats. Reading one on a GPU would make the host wait."""
    is_dense = field.layout == torch.strided and not field.is_nested
    return is_dense and field.is_floating_point() and field.dim() > 1 and field.is_cpu


def _ends_at(sequence: Tensor, lengths: Tensor) -> bool:
    """Whether all that follows these lengths is one value, and most rows have another just before."""
    width = sequence.size(1)
    if not 0 < int(lengths.min()) < width or int(lengths.max()) > width:
        return False
    fill = sequence[int(lengths.argmin()), -1].flatten()[0]

    def is_fill(values: Tensor) -> Tensor:
        return (values == fill) | (values.isnan() & fill.isnan())

    if not is_fill(sequence[lengths < width, -1]).all():  # this spares other data the slower tests
        return False
    last_is_fill = is_fill(sequence[torch.arange(len(lengths), device="cpu"), lengths - 1])
    if 2 * int(last_is_fill.reshape(len(lengths), -1).all(1).sum()) > len(lengths):
        return False
    return bool(is_fill(sequence[torch.arange(width, device="cpu") >= lengths[:, None]]).all())
