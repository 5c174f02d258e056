"""Measures when a rank computes and when its link sends, in the same way for every system, and draws both as text."""

import bisect
import itertools
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from wavelet.tools.report.meters import sampling

Span = tuple[float, float]
Reading = tuple[float, float]
"""The clock of ``time.perf_counter``, and the processor time that this process has used until then."""

IDLE, SENDING = ".", "="
_SECONDS_BETWEEN_READINGS = 0.02
"""Less than a column of the drawing, and more than the 16 ms in which Windows counts processor time."""
_MIN_SHARE_OF_CORE = 0.2
"""A rank that waits uses less of a core, and one that computes gets more, even beside a few other programs."""


class Timeline(NamedTuple):
    """The timed batches of one turn on one rank, in seconds since the first of them began."""

    ends: list[float]
    """When each batch's step returned."""
    computing: list[Span]
    sending: list[Span]

    @classmethod
    def of(cls, times: Sequence[float], readings: Sequence[Reading], sending: Sequence[Span]) -> Timeline:
        """Cut out the time of some steps. ``times`` has the clock before the first step, and after each."""
        origin, *ends = times
        computing = [
            (start, end)
            for (start, used_before), (end, used_after) in itertools.pairwise(readings)
            if used_after - used_before > _MIN_SHARE_OF_CORE * (end - start)
        ]

        def cut(spans: Sequence[Span]) -> list[Span]:
            inside = [(max(start, origin), min(end, ends[-1])) for start, end in spans]
            return _joined([(start - origin, end - origin) for start, end in inside if start < end])

        return cls([end - origin for end in ends], cut(computing), cut(sending))


@contextmanager
def reading_processor_time() -> Iterator[list[Reading]]:
    """Fill a list with readings, from a thread, for as long as the context lasts."""
    readings: list[Reading] = []
    with sampling(lambda: readings.append((time.perf_counter(), time.process_time())), _SECONDS_BETWEEN_READINGS):
        yield readings


def draw(timeline: Timeline, seconds_per_column: float) -> tuple[str, str]:
    """Return the row of computing, which has the last digit of each batch's number, and the row of sending."""
    computing = sending = ""
    for column in range(round(timeline.ends[-1] / seconds_per_column)):
        moment = column * seconds_per_column, (column + 1) * seconds_per_column
        batch = 1 + bisect.bisect_left(timeline.ends[:-1], sum(moment) / 2)
        computing += str(batch)[-1] if _is_busy(timeline.computing, moment) else IDLE
        sending += SENDING if _is_busy(timeline.sending, moment) else IDLE
    return computing, sending


def _is_busy(spans: Sequence[Span], moment: Span) -> bool:
    """Return whether the spans cover more than half of the moment."""
    busy_seconds = sum(max(0.0, min(end, moment[1]) - max(start, moment[0])) for start, end in spans)
    return busy_seconds > (moment[1] - moment[0]) / 2


def _joined(spans: Sequence[Span]) -> list[Span]:
    joined: list[Span] = []
    for start, end in spans:
        continues_last = joined and start <= joined[-1][1]
        joined.append((joined.pop()[0] if continues_last else start, end))
    return joined
