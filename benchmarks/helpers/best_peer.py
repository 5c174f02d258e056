"""How Wavelet compares with the fastest other system of a stored job."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from wavelet.tools.bench.turns import speedups

DEFAULT, AS_WRITTEN = "Wavelet", "As written"
NEVER = "never"

Systems = Mapping[str, Mapping[str, Any]]
"""For each system, the seconds of a step in its ``rounds``, and its ``peak_bytes``."""


class Ratio(NamedTuple):
    """Wavelet's speed in each round and its resident peak, relative to those of another system."""

    speeds: list[float]
    memory: float

    @property
    def speed(self) -> float:
        """The median of the rounds."""
        return statistics.median(self.speeds)


def systems_in(reports: Mapping[str, Sequence[Mapping[str, Any]]]) -> Systems:
    """Summarize the reports of each system's turns. The first has the audits or the compilation, and is no round."""
    return {
        name: {"rounds": [turn["seconds"] for turn in turns[1:]], "peak_bytes": turns[-1]["peak_bytes"]}
        for name, turns in reports.items()
    }


def over(systems: Systems, name: str) -> Ratio:
    """Compare with one system."""
    ours, theirs = systems[DEFAULT], systems[name]
    return Ratio(speedups(ours["rounds"], over=theirs["rounds"]), ours["peak_bytes"] / theirs["peak_bytes"])


def over_best(systems: Systems) -> Ratio:
    """Compare with the system over which Wavelet gains least."""
    return min((over(systems, name) for name in systems if name != DEFAULT), key=lambda ratio: ratio.speed)


def ahead_from(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> str:
    """Return the step from which our total time stays lower. Beyond the last step, the median gain is extrapolated."""
    lags = list(itertools.accumulate(our - their for our, their in zip(ours["steps"], theirs["steps"], strict=True)))
    gain = statistics.median(their - our for our, their in zip(ours["rounds"], theirs["rounds"], strict=True))
    if gain <= 0:
        return NEVER
    if lags[-1] > 0:
        return str(len(lags) + math.ceil(lags[-1] / gain))
    return str(1 + max((step for step, lag in enumerate(lags, start=1) if lag > 0), default=0))
