"""How Wavelet compares with the loop as written and with the fastest other system, steadily and over a whole run."""

import itertools
import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from wavelet._utils.turns import speedups
from wavelet.tools.bench.paired.named_loops import LOOPS
from wavelet.tools.bench.scripts import print_markdown, spread

DEFAULT, AS_WRITTEN = "Wavelet", "As written"
AUTOCAST = "Autocast alone"
"""The loop as written under bf16 autocast."""
COMMON_LOOPS = {AS_WRITTEN: LOOPS["written"], AUTOCAST: LOOPS["written"], DEFAULT: LOOPS["default"]}
"""The loops of those three systems. `autocast_of` gives their precision."""
NEVER = "never"
RUN_STEPS = 300
"""The length of a whole run."""

System = Mapping[str, Any]
"""What `summary_of` returns."""
Systems = Mapping[str, System]


def summary_of(
    turns: Sequence[Mapping[str, Any]], *, steps_per_turn: int = 1, first_turns: int = 1, turns_per_round: int = 1
) -> System:
    """Summarize the reports of one system. Its first turns have the warm-up or the compilation, and are no round.

    Returns:
        The seconds of all ``steps``, of which ``first_steps`` come before the rounds; the seconds of a step in each of
        the ``rounds``; and the ``peak_bytes``.
    """
    later = [turn["seconds"] for turn in turns[first_turns:]]
    starts = range(0, len(later), turns_per_round)
    return {
        "steps": [turn["seconds"] for turn in turns for _ in range(steps_per_turn)],
        "first_steps": first_turns * steps_per_turn,
        "rounds": [statistics.fmean(later[start : start + turns_per_round]) for start in starts],
        "peak_bytes": turns[-1]["peak_bytes"],
    }


class Ratio(NamedTuple):
    """Wavelet's speed in each round, its speed over a whole run and its resident peak, relative to another system's."""

    speeds: list[float]
    run_speed: float
    memory: float

    @property
    def speed(self) -> float:
        """The median of the rounds."""
        return statistics.median(self.speeds)


def speed_of(systems: Systems, name: str) -> float:
    """Return a system's steady speed relative to the loop as written."""
    return statistics.median(speedups(systems[name]["rounds"], over=systems[AS_WRITTEN]["rounds"]))


def over(systems: Systems, name: str) -> Ratio:
    """Compare with one system. A run has the measured first steps, and the steady speed for the rest."""
    ours, theirs = systems[DEFAULT], systems[name]
    speeds = speedups(ours["rounds"], over=theirs["rounds"])
    their_step = statistics.fmean(theirs["rounds"])
    run_speed = _run_seconds(theirs, their_step) / _run_seconds(ours, their_step / statistics.median(speeds))
    return Ratio(speeds, run_speed, ours["peak_bytes"] / theirs["peak_bytes"])


def _run_seconds(system: System, step: float) -> float:
    first = system["first_steps"]
    return sum(system["steps"][:first]) + (RUN_STEPS - first) * step


def over_best(systems: Systems) -> Ratio:
    """Compare with the system over which Wavelet gains least. For a whole run, that may be one that starts sooner."""
    ratios = [over(systems, name) for name in systems if name != DEFAULT]
    return min(ratios, key=lambda ratio: ratio.speed)._replace(run_speed=min(ratio.run_speed for ratio in ratios))


def mean_of(ratios: Iterable[Ratio]) -> Ratio:
    """Return the geometric means of several jobs."""
    columns = zip(*((ratio.speed, ratio.run_speed, ratio.memory) for ratio in ratios), strict=True)
    speed, run_speed, memory = map(statistics.geometric_mean, columns)
    return Ratio([speed], run_speed, memory)


def ahead_from(ours: System, theirs: System) -> str:
    """Return the step from which our total time stays lower. Beyond the last step, the median gain is extrapolated."""
    lags = list(itertools.accumulate(our - their for our, their in zip(ours["steps"], theirs["steps"], strict=True)))
    gain = statistics.median(their - our for our, their in zip(ours["rounds"], theirs["rounds"], strict=True))
    if gain <= 0:
        return NEVER
    if lags[-1] > 0:
        return str(len(lags) + math.ceil(lags[-1] / gain))
    return str(1 + max((step for step, lag in enumerate(lags, start=1) if lag > 0), default=0))


def table_of(jobs: Mapping[str, Systems], peers: Sequence[str]) -> list[list[str]]:
    """Return the manual's table: its headings, a row for each job, and the means."""

    def cells(written: Ratio, best: Ratio) -> list[str]:
        speeds = f"{written.speed:.2f}", f"{written.run_speed:.2f}", spread(best.speeds), f"{best.run_speed:.2f}"
        return [*speeds, f"{written.memory:.2f} / {best.memory:.2f}"]

    whole_run = f"{RUN_STEPS} steps"
    over_peer = "Over the best peer", f"Over it in {whole_run}"
    rows = [["Job", *peers, DEFAULT, whole_run, *over_peer, "Memory", "Ahead from step"]]
    ratios = {name: (over(systems, AS_WRITTEN), over_best(systems)) for name, systems in jobs.items()}
    for name, systems in jobs.items():
        of_peers = [f"{speed_of(systems, peer):.2f}" if peer in systems else "" for peer in peers]
        rows.append([f"`{name}`", *of_peers, *cells(*ratios[name]), ahead_from(systems[DEFAULT], systems[AS_WRITTEN])])
    means = map(mean_of, zip(*ratios.values(), strict=True))
    return [*rows, ["Geometric mean", *("" for _ in peers), *cells(*means), ""]]


def print_tables(cases: Mapping[str, Mapping[str, Any]], peers: Sequence[str]) -> None:
    """Print that table for the stored cases, and another for those that were also measured under bf16 autocast."""
    in_float32 = {name: case["systems"] for name, case in cases.items()}
    in_bf16 = {name: case["bf16"]["systems"] for name, case in cases.items() if "bf16" in case}
    for title, jobs, columns in (
        ("Speed relative to the loop as written, and to the best peer", in_float32, peers),
        ("The same under bf16 autocast. Only the loop as written stays in float32", in_bf16, (AUTOCAST, *peers)),
    ):
        if jobs:
            headings, *rows = table_of(jobs, columns)
            print_markdown(title, headings, rows)


def autocast_of(name: str, *, bf16: bool) -> torch.dtype | None:
    """Return a system's autocast. The loop as written has none, so that both tables have the same baseline."""
    return torch.bfloat16 if bf16 and name != AS_WRITTEN else None
