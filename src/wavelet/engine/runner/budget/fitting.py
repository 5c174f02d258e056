"""Fits a batch's microbatches into memory by making them smaller and, if that is not enough, by recomputing blocks.

1. A microbatch fits if the upper bound on its memory, from a `Footprint`, is within the limit. A bound from a much
   smaller measurement is loose, so a bound above the limit is a reason to measure more, and not yet to cut.
2. A measurement takes memory too. So measurements start with the fewest samples, and grow only to sizes whose bound is
   within the room (the bytes available for activations), or barely above it.
3. Measuring ends as soon as the microbatch is known to fit, or clearly will not.

For example, ids of shape (32, 100) must fit into 100 MB. One sample takes 20 MB, which bounds five by 100 MB, so
(4, 100) is measured next. If that takes 72 MB, memory is nearly proportional to the samples, and all 32 cannot fit.
They are cut into groups of at most five.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torch import nn

from wavelet.batch.shapes import shapes_in
from wavelet.budget.footprint import Footprint
from wavelet.budget.recorders import BlockBytes
from wavelet.budget.sizing import GROWTH, Search, cut_evenly, num_fitting
from wavelet.engine.runner.budget.meter import MeasuredStep, Meter, may_be_due_to_samples
from wavelet.microbatches.split import Split
from wavelet.tape.switches import Switches

_PROPORTIONAL = 0.8
"""If more than this share of a measurement grows with the samples, a larger one would hardly tighten the bound."""
_BOUND_EXCESS = 1.1
"""A microbatch whose bound exceeds the room by at most this factor is still measured, since bounds overestimate."""


@dataclass
class Fitting:
    """Finds which microbatches of one batch fit into memory, with as few and as small measurements as possible.

    Args:
        footprint: A function that returns the measurements so far for a given number of recomputed blocks.
        blocks: The modules that may be recomputed, in order of preference.
        select: A function that builds a microbatch from sample indices.
        num_samples: The number of samples in the batch.
        min_rows: The fewest samples that a microbatch may have.
        room: The bytes available for activations.
        direct, threads, switches: The settings of the real run, which are passed to `Meter.measure`.
    """

    meter: Meter
    footprint: Callable[[int], Footprint]
    blocks: Sequence[nn.Module]
    select: Callable[[list[int]], Any]
    num_samples: int
    min_rows: int
    room: float
    direct: bool
    threads: int
    switches: Switches | None = None

    def fewest_recomputed(self, groups: Sequence[list[int]]) -> int:
        """Return how many blocks must be recomputed for every group to fit; all of them if that does not suffice."""

        def all_fit(recomputed: int) -> bool:
            return all(self.peak(group, recomputed, self.room) <= self.room for group in groups)

        if all_fit(0) or not self.blocks:
            return 0
        return bisect_left(range(len(self.blocks)), True, lo=1, key=all_fit)

    def cut(self, samples: list[int], recomputed: int, limit: float) -> list[list[int]]:
        """Cut samples, the longest first, into about equal groups that stay within ``limit`` if any can."""
        bound = partial(self._bound, recomputed=recomputed)
        tightened = partial(self.peak, recomputed=recomputed, limit=limit)
        return cut_evenly(samples, self.min_rows, limit, bound=bound, tightened=tightened)

    def peak(self, samples: list[int], recomputed: int, limit: float) -> float:
        """Return an upper bound on a microbatch's bytes, tightened by measurements while it is above ``limit``."""
        footprint = self.footprint(recomputed)
        shapes = shapes_in(self.select(samples))
        search = Search(self.min_rows, len(samples))
        for size in search.sizes():
            if footprint.peak(shapes) <= limit:
                break
            has_all_samples = size == len(samples)
            # Where the bound decides whether the microbatch can run at all, a similar measurement is not close enough.
            exactly = has_all_samples and limit == self.room
            try:
                search.note(size, self.measure(self.select(samples[:size]), recomputed, exactly=exactly))
            except Exception as error:
                if has_all_samples or not may_be_due_to_samples(error):
                    raise
                search.limit_next(2 * size)  # a loss that needs whole batches may refuse this size
                continue
            if has_all_samples or search.peak == math.inf or _clearly_exceeds(search, len(samples), limit):
                break
            search.limit_next(self._largest_measurable(samples, recomputed, search, limit))
        return footprint.peak(shapes)

    def settle(self, samples: list[int], recomputed: int) -> None:
        """Make sure that a microbatch has a memory bound. If it does not fit, tighten the bound for the error."""
        peak = self.peak(samples, recomputed, self.room)
        if peak == math.inf:
            self.measure(self.select(samples), recomputed, exactly=True)
        elif peak > GROWTH * self.room:
            # The bound comes from far smaller measurements. More room allows larger ones, and limit=0 forces them.
            roomier = replace(self, room=peak / GROWTH)
            roomier.peak(samples, recomputed, limit=0)

    def bounds(self, split: Split, recomputed: int) -> list[BlockBytes]:
        """Return the memory bound of each microbatch. Each must have been through `measure` or `settle`."""
        footprint = self.footprint(recomputed)
        bounds = []
        for microbatch in split.microbatches:
            bound = footprint.bound(shapes_in(microbatch.batch))
            assert bound is not None
            bounds.append(bound)
        return bounds

    def measure(self, batch: Any, recomputed: int, *, exactly: bool = False) -> float:
        """Measure a microbatch, unless a similar one is known or its activations alone are too large.

        ``recomputed`` is the number of ``blocks`` that are recomputed. With ``exactly``, an earlier measurement counts
        only if it has the same shapes, and not merely similar shapes.

        Returns:
            The upper bound on the microbatch's bytes after the measurement.
        """
        footprint = self.footprint(recomputed)
        shapes = shapes_in(batch)
        if footprint.knows(shapes, exactly=exactly):
            return footprint.peak(shapes)
        blocks = self.blocks[:recomputed]
        may_exceed_room = footprint.peak(shapes) > _BOUND_EXCESS * self.room
        # With all blocks recomputed, measure anyway, since the error message needs the figure.
        can_recompute_more = recomputed < len(self.blocks)
        if may_exceed_room and can_recompute_more and self.meter.activation_bytes(batch, blocks) > self.room:
            footprint.measured.append((shapes, None))
        else:
            self.measure_anew(batch, recomputed)
        return footprint.peak(shapes)

    def measure_anew(self, batch: Any, recomputed: int) -> None:
        """Measure a microbatch, even if a similar one has been measured."""
        footprint, blocks = self.footprint(recomputed), self.blocks[:recomputed]
        self.meter.measure(footprint, MeasuredStep(batch, blocks, self.direct, self.switches), self.threads)

    def _largest_measurable(self, samples: list[int], recomputed: int, search: Search, limit: float) -> int:
        """Return how many of the first samples a measurement has room for."""
        bound = self._bound(samples, recomputed)
        if bound == math.inf:  # a list of samples has other shapes at every size, so memory is taken as proportional
            return int(search.size * self.room / search.peak)
        if limit >= self.room and bound <= _BOUND_EXCESS * self.room:
            return len(samples)
        return num_fitting(samples, self.room, partial(self._bound, recomputed=recomputed))

    def _bound(self, samples: list[int], recomputed: int) -> float:
        return self.footprint(recomputed).peak(shapes_in(self.select(samples)))


def _clearly_exceeds(search: Search, size: int, limit: float) -> bool:
    """Whether two measurements show that ``size`` samples will not fit, and give a bound close enough to cut by."""
    is_proportional = search.per_sample * search.size > _PROPORTIONAL * search.peak
    return is_proportional and search.extrapolated(size) > limit
