"""Reads a GPU's attention mask as a list of texts, each of which attends only to itself.

The rows alternate between a *gap* and a text, so text ``i`` is always sequence ``2 * i + 1``. Flash attention's dropout
depends on that number, which must not change with the rows that are left out. For example, two left-padded texts with
the mask ``[[0, 1, 1], [1, 1, 1]]`` have the starts 0, 1, 3, 3 and 6, or 0, 0, 2, 2 and 5 without the padding.
"""

from typing import NamedTuple

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor


class KeyBounds(NamedTuple):
    """The first key that each query reads and the one after its last, in the shape (samples, positions).

    Both are 0 for a query that reads none. ``is_solid`` says whether a query reads all keys between them.
    """

    begins: NDArray[numpy.int64]
    ends: NDArray[numpy.int64]
    is_solid: NDArray[numpy.bool_]

    @classmethod
    def of(cls, mask: Tensor | None, grid: tuple[int, int], *, is_causal: bool) -> KeyBounds:
        """Read a boolean mask that all heads share, with one wait for the GPU."""
        length = grid[1]
        if mask is None:
            ends = numpy.arange(1, length + 1) if is_causal else numpy.array(length)
            begins, counts = numpy.array(0), ends
        else:
            visible = mask[:, 0].view(torch.uint8)
            on_device = torch.stack([visible.argmax(-1), visible.flip(-1).argmax(-1), visible.sum(-1)])
            begins, num_after, counts = on_device.cpu().numpy()
            ends = (length - num_after) * (counts > 0)
        return cls(*(numpy.broadcast_to(array, grid) for array in (begins, ends, ends - begins == counts)))

    def reads_itself(self) -> NDArray[numpy.bool_]:
        """Return which tokens read their own key, which the padding does not."""
        positions = numpy.arange(self.begins.shape[1])
        reads: NDArray[numpy.bool_] = (self.begins <= positions) & (positions < self.ends)
        return reads


class Texts(NamedTuple):
    """The texts among some rows.

    Args:
        starts: The first row of each gap and of each text, and then the end of the last text.
        before, after: How many keys a query reads on each side of its own, or None for all of its text.
        has_gaps: Whether any row belongs to no text.
        length: The number of positions in the padded batch, which no text exceeds.
    """

    starts: NDArray[numpy.int64]
    before: int | None
    after: int | None
    has_gaps: bool
    length: int

    @classmethod
    def of(cls, bounds: KeyBounds, has_row: NDArray[numpy.bool_]) -> Texts | None:
        """Return the texts among the tokens that have a row; None unless those that read themselves form texts."""
        length = has_row.shape[1]
        in_text = has_row & bounds.reads_itself()
        tokens = numpy.flatnonzero(in_text)
        if not len(tokens) or not bounds.is_solid[in_text].all():
            return None
        positions = tokens % length
        num_before, num_after = positions - bounds.begins[in_text], bounds.ends[in_text] - 1 - positions
        is_first = num_before == 0
        is_first[0] = True
        firsts = numpy.flatnonzero(is_first)
        lasts = numpy.append(firsts[1:], len(tokens)) - 1
        text = is_first.cumsum() - 1
        if (tokens[lasts] - tokens[firsts] != lasts - firsts).any():  # a token inside a text has no row
            return None
        to_first, to_last = tokens - tokens[firsts][text], tokens[lasts][text] - tokens
        before, after = int(num_before.max()), int(num_after.max())
        if (num_before != to_first.clip(max=before)).any() or (num_after != to_last.clip(max=after)).any():
            return None
        row_of = has_row.cumsum() - 1
        edges = numpy.stack([row_of[tokens[firsts]], row_of[tokens[lasts]] + 1], 1)
        return cls(
            numpy.append(0, edges),
            before if before < to_first.max() else None,
            after if after < to_last.max() else None,
            len(tokens) < int(has_row.sum()),
            length,
        )
