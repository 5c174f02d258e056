"""Which tokens of a batch are padding, and where the others lie when they are packed into one matrix."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet.microbatches.padding import Side, find_sides
from wavelet.microbatches.rows import fields_of

_MASK = "attention_mask"


class Layout:
    """The tokens of one lookup in an embedding table.

    Args:
        real: with the shape of the token ids; False at the padding.
        vocabulary: the size of the table.

    Attributes:
        live, skipped: the flat positions of the tokens that are packed, and of the others.
        place: for each flat position its row in the packed matrix. A skipped token has that of a neighbour.
        priority: where embeddings are added, the layout with the highest holds: that of the words, not the positions.
    """

    def __init__(self, real: Tensor, vocabulary: int) -> None:
        self.grid, self.size = tuple(real.shape), real.numel()
        self.real = real = real.flatten()
        self.live, self.skipped = real.nonzero()[:, 0], (~real).nonzero()[:, 0]
        self.place = (real.cumsum(0) - 1).clamp(min=0)
        self.is_full = not len(self.skipped)
        self.priority = not self.is_full, vocabulary

    def fits(self, shape: Sequence[int]) -> bool:
        """Whether a tensor of this shape has a row of features for each token."""
        return tuple(shape[:-1]) in (self.grid, (self.size,))


class Padding:
    """The padding of one batch, as its masks, labels and padding ids show it."""

    def __init__(self, batch: Any, padding_ids: Sequence[int]) -> None:
        self._known: list[tuple[Tensor, Tensor]] = []
        self._fills: dict[tuple[float, bool], bool] = {}
        for fields in _encodings(batch):
            for side in find_sides(fields, padding_ids):
                self._add(side, fields)

    def layout_of(self, ids: Tensor, vocabulary: int) -> Layout:
        """Return the layout of token ids, which the loss may have shifted or joined."""
        # In a square grid a transposed tensor cannot be told from one with the samples first.
        found = next(self._real_tokens(ids), None) if ids.size(0) != ids.size(1) else None
        return Layout(torch.ones_like(ids, dtype=torch.bool) if found is None else found, vocabulary)

    def _add(self, side: Side, fields: Mapping[str, Tensor]) -> None:
        real = ~side.padding(fields)
        for name, fill in side.fills.items():
            if (field := fields[name]).dim() == 2 and not field.is_floating_point() and field.dtype != torch.bool:
                self._known.append((field, real))
                if isinstance(fill, (int, float)) and fill >= 0 and field.max() > 1:  # token ids, and no mask
                    # An id that real tokens have too, such as the end of a text, does not show the padding by itself.
                    is_padding = not (field[real] == fill).any()
                    self._fills[fill, side.left] = self._fills.get((fill, side.left), True) and is_padding

    def _real_tokens(self, ids: Tensor) -> Iterator[Tensor]:
        yield from (real for field, real in self._known if field.shape == ids.shape and torch.equal(field, ids))
        for (fill, left), is_padding in self._fills.items():
            differs = ids != fill
            real = differs.cumsum(1) > 0 if left else differs.flip(1).cumsum(1).flip(1) > 0
            if is_padding and real.any(1).all():
                yield real


def _encodings(batch: Any) -> list[dict[str, Tensor]]:
    """Group the fields by the attention mask whose name they share. Choices of one sample become rows of their own."""
    fields = {
        name: each.flatten(0, 1) if each.dim() == 3 and not each.is_floating_point() else each
        for name, each in fields_of(batch).items()
        if each.is_cpu
    }
    prefixes = sorted((name.removesuffix(_MASK) for name in fields if name.endswith(_MASK)), key=len, reverse=True)
    groups: dict[str | None, dict[str, Tensor]] = {}
    for name, field in fields.items():
        groups.setdefault(next(filter(name.startswith, prefixes), None), {})[name] = field
    return list(groups.values())
