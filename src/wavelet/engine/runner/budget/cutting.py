"""Cutting the microbatches that the cost model has chosen into smaller ones, which fit a budget."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from wavelet.batch.cost import largest_first
from wavelet.batch.padding import needed_widths, sample_lengths, trim
from wavelet.batch.rows import Rows
from wavelet.budget.footprint import Footprint
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.budget.meter import Meter
from wavelet.engine.runner.budget.recompute import recomputable
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.gradient import is_direct
from wavelet.microbatches.split import Split
from wavelet.tape.switches import Switches

_ROOM_FOR_OVERLAP = 1.7
"""The activation memory, as a multiple of one microbatch's peak, at which two waves hardly wait for each other."""
_MAX_COUNT_GROWTH = 3
"""No room is left for a second wave if that needs tiny microbatches, and more than this many times as many of them."""
_MIN_ROWS_UNCHECKED = 2
"""The fewest samples to measure if no check has shown the minimum. Many losses raise an error for a single sample."""


class Cut(NamedTuple):
    """The sample indices of each microbatch. The two orders may be the same.

    Args:
        longest_first: The microbatches in the order in which they are measured.
        in_order: The microbatches in the order in which they run, or None if none had to be cut.
    """

    longest_first: list[list[int]]
    in_order: list[list[int]] | None


def rows_or_one(context: BatchContext) -> Rows:
    """Return a batch's samples. A batch that cannot be split into samples is treated as a single sample."""
    if isinstance(context.rows, Rows):
        return context.rows
    return Rows(context.batch, 1, lambda _: context.batch, is_aligned=False)


def fitting_for(
    context: BatchContext,
    split: Split,
    meter: Meter,
    footprint: Callable[[int], Footprint],
    room: float,
    waves: int,
    switches: Switches | None,
) -> tuple[Fitting, list[list[int]]]:
    """Return a `Fitting`, which bounds the memory of any group of the batch's samples, and the groups in ``split``.

    Each group lists the sample indices of one microbatch, longest first. The groups are sorted by their longest sample.

    Args:
        split: The microbatches that were chosen for speed, or the whole batch.
        waves: The number of waves, which share the intra-op threads if the batch is split.
        switches: The options of the tape with which the batch will run, or None.
    """
    rows = rows_or_one(context)
    model = context.model
    sides = split.sides

    def select(samples: list[int]) -> Any:
        is_everything = split.is_whole and len(samples) == rows.size
        batch = context.batch if is_everything else rows.select(samples)
        return trim(batch, sides, needed_widths(batch, sides))[0]

    threads = torch.get_num_threads()
    if split.finding is not None:
        min_rows = split.finding.min_rows
        threads = max(1, threads // waves)
    elif model.is_compiled():  # any other batch size would trigger a recompilation
        min_rows = rows.size
    else:
        min_rows = _MIN_ROWS_UNCHECKED
    blocks = [] if model.is_compiled() else recomputable(model.module)
    fitting = Fitting(
        meter,
        footprint,
        blocks,
        select,
        rows.size,
        min_rows,
        room,
        is_direct(model, split, switches),
        threads,
        switches,
    )
    lengths = sample_lengths(rows, sides).sum(1).tolist()
    groups = [_longest_first(microbatch.rows or list(range(rows.size)), lengths) for microbatch in split.microbatches]
    groups.sort(key=lambda group: -max((lengths[row] for row in group), default=0))
    return fitting, groups


def cut_to_fit(
    context: BatchContext,
    split: Split,
    fitting: Fitting,
    groups: list[list[int]],
    overlaps: bool,
    *,
    wants_fewest: bool,
) -> Cut:
    """Cut each group of samples until it fits. With ``overlaps``, leave room for a second wave if that pays.

    With ``wants_fewest``, the whole batch is regrouped into as few microbatches as fit.

    Args:
        split: The checked microbatches that were chosen for speed.
        groups: The sample indices of each microbatch, sorted as by `fitting_for`: the longest sample must come first.
    """
    rows = rows_or_one(context)
    lengths = sample_lengths(rows, split.sides)
    smallest = groups[0][: fitting.min_rows]  # the smallest microbatch that holds the longest sample
    recomputed = fitting.fewest_recomputed([smallest])
    if wants_fewest:
        fewest = fitting.cut(_longest_first(list(range(rows.size)), lengths.sum(1).tolist()), recomputed, fitting.room)
        return Cut(fewest, fewest)

    def within(limit: float) -> list[list[int]]:
        return [part for group in groups for part in fitting.cut(group, recomputed, limit)]

    cost = split.finding and split.finding.cost
    is_serial = recomputed > 0 or bool(cost and cost.is_serial)
    if is_serial or not overlaps:
        parts = within(fitting.room)
    else:
        parts = within(fitting.room / _ROOM_FOR_OVERLAP)
        # If most of the memory does not shrink with the microbatch, a second wave would need too many microbatches.
        are_tiny = max(map(len, parts)) < 2 * fitting.min_rows
        if are_tiny and len(parts) > _MAX_COUNT_GROWTH * len(groups):
            for_one_wave = within(fitting.room)
            if len(parts) > _MAX_COUNT_GROWTH * len(for_one_wave):
                parts = for_one_wave
    return Cut(parts, largest_first(lengths.numpy(), parts) if len(parts) > len(groups) else None)


def _longest_first(samples: list[int], lengths: list[int]) -> list[int]:
    return sorted(samples, key=lambda row: -lengths[row])
