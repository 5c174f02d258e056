"""Finds the entries of an evaluation's result that may hold made-up values: those of padding whose label is -100.

1. The entry must descend from one skipped token alone, and lie where the result has that token. A result that only has
   the tokens' shape, or whose positions were mixed or moved, has no such entries.
2. A language model's logits at one position are compared with the label of the next. So a position counts as ignored
   only if the next one is too. For example, of the labels ``[-100, -100, 7, 8, -100]``, the first and the last count.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.batch.layouts import Layout
from wavelet.batch.padding import IGNORED
from wavelet.batch.rows import fields_of
from wavelet.optimizations.shadows.marks import KNOWN, MIXED, marks_of_tokens, with_dims

_DIMENSIONS_WITH_HEADS = 4
"""Caches and attention's weights have the shape (samples, heads, tokens, features)."""


class IgnoredPositions:
    """The positions that the labels of one batch mark as ignored. It is false if there are none."""

    def __init__(self, batch: Any) -> None:
        self._by_shape: dict[tuple[int, ...], Tensor] = {}
        for field in fields_of(batch).values():
            if field.dim() != 2 or field.dtype not in (torch.int32, torch.int64):
                continue
            is_marked = field == IGNORED
            if is_marked.any():
                is_ignored = is_marked & F.pad(is_marked[:, 1:], (0, 1), value=True)
                self._by_shape[field.shape] = is_ignored & self._by_shape.get(field.shape, is_ignored)

    def __bool__(self) -> bool:
        return bool(self._by_shape)

    def _allowed_marks(self, shape: torch.Size, layouts: Collection[Layout]) -> list[Tensor]:
        """Return the made-up marks that a result may have, once for each way in which its shape can hold the tokens.

        Each broadcasts to the shape. ``layouts`` are those whose made-up values have reached the result.
        """
        grid, *other_grids = {layout.grid for layout in layouts}
        num_samples, width = grid
        # The model may have got all but the last token, which has no label to predict.
        is_ignored = self._by_shape.get(grid, self._by_shape.get((num_samples, width + 1)))
        if is_ignored is None or other_grids:
            return []
        marks = torch.stack(list(map(marks_of_tokens, layouts))).amin(0) * is_ignored[:, :width]
        marks = marks.masked_fill(marks == MIXED, KNOWN)
        shifted = marks[:, :-1]
        forms = [marks, shifted, marks.flatten(), shifted.flatten()]
        fitting = [form for form in forms if shape[: form.dim()] == form.shape]
        allowed = [with_dims(form, len(shape)) for form in fitting]
        if len(shape) == _DIMENSIONS_WITH_HEADS and shape[::2] == grid:
            allowed.append(marks[:, None, :, None])
        return allowed

    def cover(self, marks: Tensor, layouts: Collection[Layout]) -> bool:
        """Whether a result with these marks may hold all of its made-up entries."""
        allowed_marks = self._allowed_marks(marks.shape, layouts)
        return any(not ((marks != allowed) & (marks != KNOWN)).any() for allowed in allowed_marks)
