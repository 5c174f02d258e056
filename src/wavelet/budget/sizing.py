"""Finds how many samples fit in a given amount of memory, by measuring growing numbers of them.

A measurement takes memory too. So a `Search` starts with few samples, and its caller ends it, or shortens its next
step, before a size that may not fit. The caller judges that by the bounds of a `Footprint`, or by the line through the
last two measurements.

For example, 1 and 4 samples take 30 and 60 MB. The line puts 16 at 180 MB, so they are not measured within 100 MB.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator

GROWTH = 4
"""The maximum growth factor between measured sizes. A larger one needs fewer measurements but extrapolates further."""

Bound = Callable[[list[int]], float]
"""Maps a list of sample indices to an upper bound on their memory as one microbatch."""


class Search:
    """The numbers of samples to measure, from ``first`` up to ``total``, and the line through the last two results.

    Attributes:
        size, peak: The number of samples and the peak bytes of the last measurement; 0 before the first.
        per_sample: The bytes per sample, which is the line's slope; 0 before the second measurement.
    """

    def __init__(self, first: int, total: int) -> None:
        self._next_size = min(first, total)
        self._total = total
        self.size = 0
        self.peak = 0.0
        self.per_sample = 0.0

    def sizes(self) -> Iterator[int]:
        """Yield each size to measure, until the next would be no larger."""
        while True:
            size = self._next_size
            self._next_size = min(self._total, GROWTH * size)
            yield size
            if self._next_size <= size:
                return

    def limit_next(self, max_size: int) -> None:
        """Limit the next measurement to ``max_size`` samples."""
        self._next_size = min(self._next_size, max_size)

    def note(self, size: int, peak: float) -> None:
        """Record that ``size`` samples had a peak of ``peak`` bytes."""
        if self.size:
            self.per_sample = max(0.0, peak - self.peak) / (size - self.size)
        self.size = size
        self.peak = peak

    def extrapolated(self, size: int) -> float:
        """Estimate the peak of ``size`` samples."""
        return self.peak + self.per_sample * (size - self.size)


def num_fitting(samples: list[int], limit: float, bound: Bound) -> int:
    """Return how many of the first samples are known to stay within ``limit`` together."""
    return bisect_left(range(1, len(samples) + 1), True, key=lambda size: bound(samples[:size]) > limit)


def cut_evenly(samples: list[int], min_rows: int, limit: float, *, bound: Bound, tightened: Bound) -> list[list[int]]:
    """Cut samples, the longest first, into about equal groups that stay within ``limit`` if any can.

    ``bound`` uses only existing measurements. ``tightened`` first measures again if that bound exceeds the limit.
    """
    groups = []
    while len(samples) >= 2 * min_rows and tightened(samples) > limit:
        max_size = max(min_rows, num_fitting(samples, limit, bound))
        num_groups = math.ceil(len(samples) / max_size)
        size = max(min_rows, len(samples) // num_groups)
        groups.append(samples[:size])
        samples = samples[size:]
    return [*groups, samples]
