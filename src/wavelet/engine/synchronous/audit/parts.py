"""The part of a batch that is audited when the plain loop on all of it does not fit, and the way in which that runs.

A part keeps the features of its batch, and its microbatches are the batch's first ones or pieces of them. So whatever
bounds the memory of the batch bounds that of the part. For example, of microbatches with 4, 4, 6 and 10 samples, a part
of at most 15 has the first three, and one of at most 6 has three samples from each of the first two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import NamedTuple

import torch

from wavelet.engine.synchronous.choosing.choice import BatchChoice
from wavelet.engine.synchronous.context import BatchContext
from wavelet.waves import schedules
from wavelet.waves.batch.rows import Rows
from wavelet.waves.microbatches.microbatch import Microbatch
from wavelet.waves.microbatches.splitter import weighted_split

_GROWTH = 4
"""How many times as many samples each further measurement has. Larger steps need fewer, but extrapolate further."""
_SAFETY = 1.2
"""Memory may grow somewhat faster than the samples, as the scores of a contrastive loss do."""


class AuditedPart(NamedTuple):
    """Some samples of a batch, as a batch of their own, and the positions in that of each microbatch's samples."""

    rows: Rows
    groups: list[list[int]]


def part_of(rows: Rows, choice: BatchChoice, size: int) -> AuditedPart:
    """Return a part with at most ``size`` samples, in the order that they have in the batch."""
    groups = _first_groups(choice, rows.size, size)
    samples = sorted(sample for group in groups for sample in group)
    position_of = {sample: position for position, sample in enumerate(samples)}
    return AuditedPart(rows.subset(samples), [[position_of[sample] for sample in group] for group in groups])


def fewest_samples(choice: BatchChoice) -> int:
    """Return the size of the smallest part. A loss that needs whole batches may have no gradient for one sample."""
    verdict = choice.split.verdict
    return 2 if verdict is None else verdict.evidence.min_rows


def choice_for(part: AuditedPart, choice: BatchChoice, context: BatchContext) -> BatchChoice | None:
    """Return the chosen way for a part of its batch; None if it is not known how to weigh its microbatches."""
    split = choice.split
    if split.verdict is None:
        return choice._replace(split=split._replace(microbatches=[Microbatch(part.rows.batch, [], {})]))
    of_part = weighted_split(part.rows, split.verdict, part.groups, context.padding_ids)
    if of_part is None:
        return None
    if split.keeps_padding and not of_part.is_whole:
        of_part = of_part.untrimmed(part.rows)
    count = len(of_part.microbatches)
    threads = torch.get_num_threads()
    if choice.schedule.name == "layer by layer":
        schedule = schedules.layer_by_layer(count, count, threads, choice.schedule.waves)
    elif choice.schedule.waves > 1 and count > 1:
        schedule = schedules.tick_tock(count, threads, choice.schedule.waves, "unchanged")
    else:
        schedule = schedules.serial(count, threads)
    return choice._replace(split=of_part, schedule=schedule)


def most_samples(total: int, fewest: int, room: float, peak_of: Callable[[int], float]) -> int:
    """Return how many samples fit in ``room``, by measuring ever more of them; 0 if not even the ``fewest`` do."""
    earlier_size = 0
    earlier_peak = 0.0
    fitting = 0
    for size in _sizes(fewest, total):
        peak = peak_of(size)
        if peak > room:
            return earlier_size
        per_sample = max(1.0, _SAFETY * (peak - earlier_peak) / (size - earlier_size))
        fitting = size + int((room - peak) / per_sample)
        is_roomy = _GROWTH * peak * total / size <= room
        if is_roomy or fitting < _GROWTH * size:
            break
        earlier_size, earlier_peak = size, peak
    return min(total, fitting)


def _sizes(fewest: int, total: int) -> Iterator[int]:
    size = fewest
    while size < total:
        yield size
        size *= _GROWTH


def _first_groups(choice: BatchChoice, total: int, size: int) -> list[list[int]]:
    if choice.split.is_whole:
        return [list(range(min(size, total)))]
    groups = [microbatch.rows for microbatch in choice.split.microbatches]
    if len(groups) == 1 or size < 2 * fewest_samples(choice):
        return [groups[0][:size]]
    num_whole = sum(end <= size for end in accumulate(map(len, groups)))
    if num_whole >= 2:
        return groups[:num_whole]
    first = groups[0][: max(size // 2, size - len(groups[1]))]
    return [first, groups[1][: size - len(first)]]
