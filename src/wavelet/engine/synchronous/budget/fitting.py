"""Making the microbatches of one batch fit: smaller ones first, and recomputation where that is not enough.

1. A microbatch fits if a `Footprint` bounds it within the limit. A bound from a much smaller measurement is loose, so
   one above the limit is a reason to measure more, and not yet to cut.
2. A measurement takes memory too. So measurements start with the fewest samples, and grow only to sizes that the
   earlier ones bound within the room, or barely above it.
3. They end as soon as the microbatch is known to fit, or clearly will not.

For example, ids of shape (32, 100) must fit into 100 MB. One sample takes 20 MB, which bounds five by 100 MB, so
(4, 100) is measured next. If that takes 72 MB, memory is nearly proportional to the samples, and all 32 cannot fit.
They are cut into groups of at most five.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from torch import nn

from wavelet.engine.synchronous.budget.meter import Meter
from wavelet.waves.faults import is_due_to_the_loss
from wavelet.waves.memory.footprint import Footprint
from wavelet.waves.memory.profile import shapes_in
from wavelet.waves.memory.recorders import BlockBytes
from wavelet.waves.microbatches.split import Split
from wavelet.waves.skipping.fast_path import FastPath

_GROWTH = 4
"""How many times as large as the last one a measured microbatch may be. Larger steps need fewer but looser ones."""
_PROPORTIONAL = 0.8
"""If more than this share of a measurement grows with the samples, a larger one would hardly tighten the bound."""
_BOUND_EXCESS = 1.1
"""A bound is always somewhat too high, so what it puts this little above the room is still measured."""


class _Measurement(NamedTuple):
    """The bound on the bytes of the first ``size`` samples, right after they were measured."""

    size: int
    peak: float


@dataclass
class Fitting:
    """Measures as little as it must, starting with the fewest samples and growing while the next size must fit.

    Args:
        meter: makes the measurements.
        footprint: returns what is known for a number of recomputed blocks.
        blocks: those that may be recomputed, in the order of preference.
        select: makes a microbatch of some samples.
        min_rows: the fewest that it may have.
        room: the bytes for activations.
        direct, threads, fast: for the meter.
    """

    meter: Meter
    footprint: Callable[[int], Footprint]
    blocks: Sequence[nn.Module]
    select: Callable[[list[int]], Any]
    min_rows: int
    room: float
    direct: bool
    threads: int
    fast: FastPath | None = None

    def fewest_recomputed(self, groups: Sequence[list[int]]) -> int:
        """Return how many blocks must be recomputed for every group to fit; all of them if that does not suffice."""

        def all_fit(recomputed: int) -> bool:
            return all(self.peak(group, recomputed, self.room) <= self.room for group in groups)

        if all_fit(0) or not self.blocks:
            return 0
        return bisect_left(range(len(self.blocks)), True, lo=1, key=all_fit)

    def cut(self, samples: list[int], recomputed: int, limit: float) -> list[list[int]]:
        """Cut samples, the longest first, into about equal groups that stay within ``limit`` if any can."""
        footprint = self.footprint(recomputed)
        groups = []
        while len(samples) >= 2 * self.min_rows and self.peak(samples, recomputed, limit) > limit:
            max_size = max(self.min_rows, self._num_fitting(footprint, samples, limit))
            num_groups = math.ceil(len(samples) / max_size)
            size = max(self.min_rows, len(samples) // num_groups)
            groups.append(samples[:size])
            samples = samples[size:]
        return [*groups, samples]

    def peak(self, samples: list[int], recomputed: int, limit: float) -> float:
        """Return a bound for a microbatch, improved by measurements while it is above ``limit``."""
        footprint = self.footprint(recomputed)
        shapes = shapes_in(self.select(samples))
        size = min(self.min_rows, len(samples))
        previous: _Measurement | None = None
        while footprint.peak(shapes) > limit:
            has_all_samples = size == len(samples)
            # Where the bound decides whether the microbatch can run at all, a similar measurement is not close enough.
            exactly = has_all_samples and limit == self.room
            try:
                latest = _Measurement(size, self.measure(self.select(samples[:size]), recomputed, exactly=exactly))
            except Exception as error:
                if has_all_samples or not is_due_to_the_loss(error):
                    raise
                size = min(len(samples), 2 * size)  # a loss that needs whole batches may refuse this size
                continue
            if has_all_samples or latest.peak == math.inf:
                break
            if previous is not None and _clearly_exceeds(previous, latest, len(samples), limit):
                break
            max_size = self._largest_measurable(footprint, samples, footprint.peak(shapes), latest, limit)
            if max_size <= size:
                break
            previous = latest
            size = min(max_size, _GROWTH * size)
        return footprint.peak(shapes)

    def settle(self, samples: list[int], recomputed: int) -> None:
        """Make sure that a microbatch has a bound, and a close one if it does not fit, since the error names it."""
        peak = self.peak(samples, recomputed, self.room)
        if peak == math.inf:
            self.measure(self.select(samples), recomputed, exactly=True)
        elif peak > _GROWTH * self.room:
            # The bound comes from far smaller measurements. More room allows larger ones, and no bound is within 0.
            roomier = replace(self, room=peak / _GROWTH)
            roomier.peak(samples, recomputed, limit=0)

    def bounds(self, split: Split, recomputed: int) -> list[BlockBytes]:
        """Return the bound of each microbatch. All must have been measured or settled."""
        footprint = self.footprint(recomputed)
        bounds = []
        for microbatch in split.microbatches:
            bound = footprint.bound(shapes_in(microbatch.batch))
            assert bound is not None
            bounds.append(bound)
        return bounds

    def measure(self, batch: Any, recomputed: int, *, exactly: bool = False) -> float:
        """Measure a microbatch, unless a similar one is known or its activations alone are too large.

        Returns:
            Its bound afterwards.
        """
        footprint = self.footprint(recomputed)
        shapes = shapes_in(batch)
        if footprint.knows(shapes, exactly=exactly):
            return footprint.peak(shapes)
        blocks = self.blocks[:recomputed]
        may_exceed_room = footprint.peak(shapes) > _BOUND_EXCESS * self.room
        can_recompute_more = recomputed < len(self.blocks)  # the last resort is measured anyway, for the error's sake
        if may_exceed_room and can_recompute_more and self.meter.activation_bytes(batch, blocks) > self.room:
            footprint.measured.append((shapes, None))
        else:
            self.meter.measure(footprint, batch, blocks, direct=self.direct, threads=self.threads, fast=self.fast)
        return footprint.peak(shapes)

    def _largest_measurable(
        self, footprint: Footprint, samples: list[int], bound: float, latest: _Measurement, limit: float
    ) -> int:
        """Return how many of the first samples a measurement has room for, given the ``bound`` for all of them."""
        is_near = limit >= self.room and bound <= _BOUND_EXCESS * self.room
        max_size = len(samples) if is_near else self._num_fitting(footprint, samples, self.room)
        if bound == math.inf:  # a list of samples has other shapes at every size, so memory is taken as proportional
            max_size = min(len(samples), int(latest.size * self.room / latest.peak))
        return max_size

    def _num_fitting(self, footprint: Footprint, samples: list[int], limit: float) -> int:
        """Return how many of the first samples are known to fit together."""

        def exceeds_limit(size: int) -> bool:
            return footprint.peak(shapes_in(self.select(samples[:size]))) > limit

        return bisect_left(range(1, len(samples) + 1), True, key=exceeds_limit)


def _clearly_exceeds(previous: _Measurement, latest: _Measurement, size: int, limit: float) -> bool:
    """Whether two measurements show that ``size`` samples will not fit, and give a bound close enough to cut by."""
    per_sample = (latest.peak - previous.peak) / (latest.size - previous.size)
    is_proportional = per_sample * latest.size > _PROPORTIONAL * latest.peak
    extrapolated = latest.peak + per_sample * (size - latest.size)
    return is_proportional and extrapolated > limit
