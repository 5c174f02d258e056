"""Finds the positions that a batch's labels mark as ignored. Only there may an evaluation return made-up values.

A language model's logits at one position are compared with the label of the next. So a position counts as ignored
only if the next one is too. For example, of the labels ``[-100, -100, 7, 8, -100]``, the first and the last count.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.waves.batch.rows import fields_of

_IGNORE_INDEX = -100
"""The default of torch's cross-entropy, which all common collators pad their labels with."""
_DIMENSIONS_WITH_HEADS = 4
"""Caches and attention's weights have the shape (samples, heads, tokens, features)."""


class IgnoredPositions:
    """Finds the ignored positions of a batch in results of the usual shapes."""

    def __init__(self, batch: Any) -> None:
        self._by_shape: dict[torch.Size, Tensor] = {}
        for field in fields_of(batch).values():
            if field.dim() != 2 or field.dtype not in (torch.int32, torch.int64):
                continue
            is_marked = field == _IGNORE_INDEX
            if is_marked.any():
                is_ignored = is_marked & F.pad(is_marked[:, 1:], (0, 1), value=True)
                self._by_shape[field.shape] = is_ignored & self._by_shape.get(field.shape, is_ignored)

    def in_shape_of(self, result: Tensor) -> Tensor | None:
        """Return a mask of the ignored positions that broadcasts to a result, or None if the result has no tokens."""
        shape = result.shape
        for is_ignored in self._by_shape.values():
            if len(shape) == _DIMENSIONS_WITH_HEADS and shape[::2] == is_ignored.shape:
                return is_ignored[:, None, :, None]
            shifted = is_ignored[:, :-1]
            for mask in (is_ignored, shifted, is_ignored.flatten(), shifted.flatten()):
                if shape[: mask.dim()] == mask.shape:
                    return mask.view(*mask.shape, *[1] * (len(shape) - mask.dim()))
        return None

    def cover(self, is_made_up: Tensor) -> bool:
        """Whether all made-up entries of a result are at ignored positions."""
        is_ignored = self.in_shape_of(is_made_up)
        return not (is_made_up if is_ignored is None else is_made_up & ~is_ignored).any()
