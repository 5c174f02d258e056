"""Selects the samples to audit when there is no memory or time for the whole batch, and adapts the choice to them.

Such a part keeps the features of its batch, and its microbatches are some of the batch's or pieces of them. So whatever
bounds the batch's memory bounds the part's too. For example, of microbatches with 4, 4, 6 and 10 samples, a part of at
most 15 samples has the first three, and a part of at most 6 has three samples from each of the first two.
"""

from __future__ import annotations

from itertools import accumulate
from typing import NamedTuple

import torch

from wavelet.batch.padding import sample_lengths
from wavelet.batch.rows import Rows
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.optimizations.microbatches.microbatch import Microbatch
from wavelet.optimizations.microbatches.splitter import weighted_split
from wavelet.waves import schedules

_BRIEF_SHARE, _BRIEF_WORK = 0.25, 8e9
"""A brief audit takes a quarter of the samples, or more while their forward takes two cores a tenth of a second."""
_BRIEF_ELEMENTS = 2**17
"""The input elements assumed to cost `_BRIEF_WORK` where no check has counted the work, as with BatchNorm.

The value is about right for ResNet-50.
"""
_GROUP_SIZES = 1, 2, 3, 4, 6, 8, 12
"""A loss that needs whole batches may take their samples in groups, so a part keeps a divisor that its batch has."""


class AuditedPart(NamedTuple):
    """The samples of a batch that an audit compares.

    Args:
        rows: The samples, as a batch of their own.
        groups: The positions in ``rows`` of each microbatch's samples.
        may_overlap: Whether the microbatches may overlap. False if their order differs from a budget's plan.
    """

    rows: Rows
    groups: list[list[int]]
    may_overlap: bool


class MeasuredSize(NamedTuple):
    """A measurement of how many samples the plain loop can take under a budget.

    Args:
        fitting: The number of samples that fitted.
        fewest: The fewest samples that an audit needs.
        were_all: Whether all the wanted samples fitted, so that more might fit too.
        width: The number of elements per sample.
        room: The bytes that were available for all samples together.
    """

    fitting: int = 0
    fewest: int = 1
    were_all: bool = True
    width: float = 1.0
    room: float = 1.0

    def num_fitting(self, wanted: int, width: float, room: float) -> int:
        """Return how many samples of another batch fit, if memory grows as the width squared; 0 to measure again."""
        size = int(self.fitting * min(1, self.width / width) ** 2 * min(1, room / self.room))
        is_limited_by_measurement = self.were_all and wanted > self.fitting
        return 0 if size < self.fewest or is_limited_by_measurement else min(wanted, size)


def samples_in_time(context: BatchContext, choice: BatchChoice) -> int | None:
    """Return how many samples a brief audit takes, or None for all."""
    measured = choice.verdict and choice.verdict.evidence.cost
    if not isinstance(context.rows, Rows):
        return None
    elements = _BRIEF_WORK / measured.per_element if measured else _BRIEF_ELEMENTS
    share = max(_BRIEF_SHARE, elements / max(1, context.elements))
    return max(2, int(share * context.rows.size)) if share < 1 else None


def part_of(context: BatchContext, choice: BatchChoice, size: int) -> AuditedPart:
    """Return a part with at most ``size`` samples, in the order that they have in the batch."""
    rows = context.rows
    assert isinstance(rows, Rows)
    if choice.split.is_whole:
        groups = [list(range(rows.size))]
        size -= size % max(group for group in _GROUP_SIZES if group <= size and rows.size % group == 0)
    else:
        groups = [microbatch.rows for microbatch in choice.split.microbatches]
    ordered = _showing_skipped_tokens(context, rows, groups) if choice.skips else groups
    has_moved = set(ordered[0]) != set(groups[0])
    groups = _first_groups(ordered, size, fewest_samples(choice))
    samples = sorted(sample for group in groups for sample in group)
    position_of = {sample: position for position, sample in enumerate(samples)}
    positions = [[position_of[sample] for sample in group] for group in groups]
    return AuditedPart(rows.subset(samples), positions, may_overlap=not has_moved)


def fewest_samples(choice: BatchChoice) -> int:
    """Return the size of the smallest part. A loss that needs whole batches may have no gradient for one sample."""
    verdict = choice.split.verdict
    return 2 if verdict is None else verdict.evidence.min_rows


def choice_for(part: AuditedPart, choice: BatchChoice, context: BatchContext) -> BatchChoice | None:
    """Adapt ``choice`` to a part of its batch; None if it is not known how to weigh the part's microbatches."""
    split = choice.split
    if split.verdict is None:
        return choice.with_split(split._replace(microbatches=[Microbatch(part.rows.batch, [], {})]))
    part_split = weighted_split(part.rows, split.verdict, part.groups, context.padding_ids)
    if part_split is None:
        return None
    if split.keeps_padding and not part_split.is_whole:
        part_split = part_split.untrimmed(part.rows)
    count = len(part_split.microbatches)
    threads = torch.get_num_threads()
    if choice.schedule.name == "layer by layer":
        schedule = schedules.layer_by_layer(count, count, threads, choice.schedule.waves)
    elif choice.schedule.waves > 1 and count > 1 and part.may_overlap:
        schedule = schedules.tick_tock(count, threads, choice.schedule.waves, "unchanged")
    else:
        schedule = schedules.serial(count, threads)
    return choice.with_split(part_split)._replace(schedule=schedule)


def _showing_skipped_tokens(context: BatchContext, rows: Rows, groups: list[list[int]]) -> list[list[int]]:
    """Order groups and their samples so that even the first two have padding, or else a common prefix."""
    lengths = sample_lengths(rows, context.sides).sum(1).tolist()
    sharing = context.padding.sharing_rows()
    ordered = []
    for group in groups:
        first = [sample for sample in sharing if sample in group] or group[:1]
        other_lengths = [sample for sample in group if lengths[sample] != lengths[first[0]]]
        ordered.append(list(dict.fromkeys([*first, *other_lengths[:1], *group])))
    return sorted(ordered, key=lambda group: len({lengths[sample] for sample in group}) == 1)


def _first_groups(groups: list[list[int]], size: int, fewest: int) -> list[list[int]]:
    if len(groups) == 1 or size < 2 * fewest:
        return [groups[0][:size]]
    num_whole = sum(end <= size for end in accumulate(map(len, groups)))
    if num_whole >= 2:
        return groups[:num_whole]
    first = groups[0][: max(size // 2, size - len(groups[1]))]
    return [first, groups[1][: size - len(first)]]
