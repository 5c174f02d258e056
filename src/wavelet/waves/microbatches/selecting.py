"""Selecting samples from a batch, without the padding that they do not need."""

from __future__ import annotations

from collections.abc import Sequence

from wavelet.waves.microbatches.microbatch import Microbatch
from wavelet.waves.microbatches.padding import Side, needed_widths, sample_lengths, trim
from wavelet.waves.microbatches.rows import Rows, fields_of
from wavelet.waves.microbatches.weighting import count

_KEPT_PADDING = 2
"""The columns of padding that a check leaves to its longest sample, so that trimming has an effect on every sample."""


def make_microbatch(rows: Rows, indexes: list[int], sides: Sequence[Side], padding_ids: Sequence[int]) -> Microbatch:
    """Select some samples, count what they hold, and trim their padding."""
    batch = rows.select(indexes)
    trimmed, cuts = trim(batch, sides, needed_widths(batch, sides)) if sides else (batch, ())
    return Microbatch(trimmed, indexes, count(batch, len(indexes), padding_ids), cuts)


def kept_share(microbatches: Sequence[Microbatch], sides: Sequence[Side]) -> float:
    """Return the share of a batch's tokens, padding included, that are left in its trimmed microbatches."""
    if not sides:
        return 1.0
    num_kept = num_removed = 0
    for microbatch in microbatches:
        fields = fields_of(microbatch.batch)
        num_kept += len(microbatch.rows) * sum(side.width(fields) or 0 for side in sides)
        num_removed += len(microbatch.rows) * sum(left + right for left, right in microbatch.cuts)
    return num_kept / (num_kept + num_removed) if num_kept else 1.0


def narrowed(rows: Rows, indexes: list[int], sides: Sequence[Side]) -> Rows:
    """Select samples for a check, with a little of their padding. The comparison of losses covers the rest of it."""
    widths = [width + _KEPT_PADDING for width in needed_widths(rows.select(indexes), sides)]
    return rows.subset(indexes, lambda batch: trim(batch, sides, widths)[0])


def shortest_first(rows: Rows, sides: Sequence[Side]) -> list[int]:
    """Return the indexes of all samples, ordered by their length on all sides together."""
    return sample_lengths(rows, sides).sum(1).argsort(stable=True).tolist()


def at_quantiles(order: Sequence[int], quantiles: Sequence[float]) -> list[int]:
    """Return the samples at these places of ``order``, where 0 is the first and 1 the last."""
    return [order[int(quantile * (len(order) - 1))] for quantile in quantiles]
