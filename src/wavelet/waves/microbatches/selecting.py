"""Making a microbatch of some samples, without the padding that they do not need."""

from __future__ import annotations

from collections.abc import Sequence

from wavelet.waves.batch.padding import Side, needed_widths, trim
from wavelet.waves.batch.rows import Rows, fields_of
from wavelet.waves.microbatches.microbatch import Microbatch
from wavelet.waves.microbatches.weighting import count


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
