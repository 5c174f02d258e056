"""The round loop and the statistics of all that is timed: systems take turns, and are compared round by round."""

import contextlib
import statistics
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple


class RunFailed(Exception):
    """A worker failed. `reason` is one line, `details` the worker's traceback or the end of what it printed."""

    def __init__(self, reason: str, details: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.details = details


def take_turns[Key: Hashable, Value](
    systems: Iterable[Key],
    num_rounds: int,
    measure: Callable[[Key, int], Value | None],
    *,
    failures: dict[Key, RunFailed] | None = None,
    after_round: Callable[[dict[Key, list[Value]]], object] = lambda results: None,
) -> dict[Key, list[Value]]:
    """Measure each system once per round, and return each one's results in the order of the rounds.

    Every round starts one system later than the last, so that no system always runs first or last.

    Args:
        systems: The systems to compare. The first is the baseline.
        measure: A function of a system and the round's number. It returns the result, or None to skip that round.
        failures: An optional dict that records the systems which raise `RunFailed`. They take no further turns.
        after_round: A callback that gets the results so far after each round.

    Raises:
        RunFailed: The baseline failed, or any system did and `failures` is None.
    """
    order = list(systems)
    results: dict[Key, list[Value]] = {system: [] for system in order}
    for number in range(num_rounds if order else 0):
        first = number % len(order)
        for system in order[first:] + order[:first]:
            if failures and system in failures:
                continue
            with recording_failure(failures, system, baseline=order[0]):
                if (result := measure(system, number)) is not None:
                    results[system].append(result)
        after_round(results)
    return results


@contextlib.contextmanager
def recording_failure[Key: Hashable](
    failures: dict[Key, RunFailed] | None, system: Key, *, baseline: Key
) -> Iterator[None]:
    """Record a `RunFailed` of `system`. The baseline's failure is raised, since nothing can be compared without it."""
    try:
        yield
    except RunFailed as failure:
        if failures is None or system == baseline:
            raise
        failures[system] = failure


def speedups(seconds: Iterable[float], *, over: Iterable[float]) -> list[float]:
    """Return a system's speed relative to another's, in each of the first rounds that both have run.

    ``seconds`` holds the system's time in each round, and ``over`` holds the other system's times.
    """
    return [theirs / ours for ours, theirs in zip(seconds, over, strict=False)]


def speedup_of_medians(seconds: Iterable[float], *, over: Iterable[float]) -> float:
    """Return the ratio of two systems' median times. What slows a single round of either system drops out."""
    return statistics.median(over) / statistics.median(seconds)


class Spread(NamedTuple):
    """The median and the range of a figure over the rounds."""

    median: float
    lowest: float
    highest: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        """Summarize one or more values."""
        return cls(statistics.median(values), min(values), max(values))
