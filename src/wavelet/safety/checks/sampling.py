"""Chooses the few samples of a batch on which a check runs.

``rows`` is the batch, with the function that selects its samples. ``sides`` are the groups of its tensors that are
padded together.
"""

from __future__ import annotations

from collections.abc import Sequence

from wavelet.batch.padding import IGNORED, Side, needed_widths, sample_lengths, trim
from wavelet.batch.rows import Rows, fields_of

_KEPT_PADDING = 2
"""The columns of padding that a check leaves to its longest sample, so that trimming has an effect on every sample."""


def narrowed(rows: Rows, indexes: list[int], sides: Sequence[Side]) -> Rows:
    """Select samples for a check, with a little of their padding. The comparison of losses covers the rest of it.

    They keep the order that they have in the batch, on which a loss that packs sorted sequences relies.
    """
    indexes = sorted(indexes)
    widths = [width + _KEPT_PADDING for width in needed_widths(rows.select(indexes), sides)]
    return rows.subset(indexes, lambda batch: trim(batch, sides, widths)[0])


def shortest_first(rows: Rows, sides: Sequence[Side]) -> list[int]:
    """Return the indexes of all samples, ordered by their length on all sides together."""
    return sample_lengths(rows, sides).sum(1).argsort(stable=True).tolist()


def with_labels(rows: Rows, order: list[int]) -> list[int]:
    """Leave out the samples whose labels are all ignored, unless none would remain."""
    labelled = order
    for field in fields_of(rows.batch).values() if rows.is_aligned else ():
        if field.dim() == 2 and len(field) == rows.size:
            has_label = (field != IGNORED).any(1).tolist()
            labelled = [sample for sample in labelled if has_label[sample]]
    return labelled or order


def shortest_with_labels(rows: Rows, sides: Sequence[Side], count: int) -> list[int]:
    """Return the indexes of the ``count`` shortest samples, in batch order, preferring samples that have labels."""
    order = shortest_first(rows, sides)
    return sorted(list(dict.fromkeys([*with_labels(rows, order), *order]))[:count])


def at_quantiles(order: Sequence[int], quantiles: Sequence[float]) -> list[int]:
    """Return the samples at these places of ``order``, where 0 is the first and 1 the last."""
    return [order[int(quantile * (len(order) - 1))] for quantile in quantiles]
