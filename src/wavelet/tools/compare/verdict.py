"""Compares two runs of a script, and says what that means."""

import math
import statistics
from dataclasses import dataclass

import numpy

from wavelet._utils.text.tables import Table, as_text, mebibytes, significant
from wavelet._utils.turns import Spread, speedups
from wavelet.tools.compare.runs import ProbedRun

TOLERANCES = {"float32": 2e-3, "convolutions": 5e-2, "16 bits": 1e-1}
"""The relative difference that rounding explains. In ResNet-50 it switches ReLUs, which moves the gradient by 1%."""
_MIN_WARM_UP = 2
"""The time of the second update includes the first step of the optimizer, which makes its state."""
_MIN_GAIN = 1.03
"""Below this speed, two runs of the same command differ as much."""

_OTHER_UPDATE = "an update rule or a strategy gives each rank its own gradient"
_NOT_REPEATABLE = "the runs began with different {}. Give the script a seed, and let it start without a checkpoint"


@dataclass
class Measured:
    """One run's seconds for a step, after the first quarter of its updates, and its peak memory."""

    step_seconds: float
    lowest_seconds: float
    highest_seconds: float
    peak_bytes: int


@dataclass
class GradientCheck:
    """The relative difference of the first gradients, or else why they were not compared."""

    difference: float | None = None
    tolerance: float | None = None
    differs: bool = False
    not_compared: str | None = None


@dataclass
class ScriptVerdict:
    """The results, which are also the fields of the JSON file.

    Attributes:
        speed: The median of the ratios of the runs' times for the same update.
        speed_quartiles: Half of those ratios lie between these two.
        in_turns: Whether the runs have alternated at each update.
        start_up_seconds: How much longer than steady steps the first quarter has taken, beyond that under ``python``.
        steps_to_repay: After so many steps Wavelet is ahead. It is None unless most steps gain.
    """

    device: str
    updates: int
    python: Measured
    wavelet: Measured
    speed: float
    speed_quartiles: tuple[float, float]
    in_turns: bool
    start_up_seconds: float
    steps_to_repay: int | None
    gradient: GradientCheck


def judge(plain: ProbedRun, ours: ProbedRun, *, changes_update: bool) -> ScriptVerdict:
    """Compare the runs under ``python`` and under ``wavelet run``."""
    updates = min(len(plain.record.seconds), len(ours.record.seconds))
    first = max(_MIN_WARM_UP, updates // 4)
    theirs, own = (run.record.seconds[first:updates] for run in (plain, ours))
    lower, speed, upper = statistics.quantiles(speedups(own, over=theirs), method="inclusive")
    saved = statistics.median(theirs) * (1 - 1 / speed)
    start_up = max(sum(ours.record.seconds[:first]) - sum(plain.record.seconds[:first]) + first * saved, 0.0)
    return ScriptVerdict(
        device=plain.record.device,
        updates=updates,
        python=Measured(*Spread.of(theirs), plain.record.peak_bytes),
        wavelet=Measured(*Spread.of(own), ours.record.peak_bytes),
        speed=speed,
        speed_quartiles=(lower, upper),
        in_turns=ours.has_taken_turns,
        start_up_seconds=start_up,
        steps_to_repay=max(math.ceil(start_up / saved), 1) if speed >= _MIN_GAIN and lower > 1 else None,
        gradient=GradientCheck(not_compared=_OTHER_UPDATE) if changes_update else _check_gradient(plain, ours),
    )


def describe(verdict: ScriptVerdict) -> str:
    """Return the report for a terminal."""
    columns = "python", "wavelet run"
    runs = verdict.python, verdict.wavelet
    device = "GPU" if verdict.device == "cuda" else "CPU"
    order = "in turns" if verdict.in_turns else "one run after the other"
    table = Table(f"{verdict.updates} updates on the {device}, {order}", ("", *columns), columns)
    table.row("Median step (ms)", *(_milliseconds(run.step_seconds) for run in runs))
    table.row("Shortest step (ms)", *(_milliseconds(run.lowest_seconds) for run in runs))
    table.row("Longest step (ms)", *(_milliseconds(run.highest_seconds) for run in runs))
    table.row("Peak memory (MiB)", *(mebibytes(run.peak_bytes) for run in runs))
    lower, upper = verdict.speed_quartiles
    steps = verdict.steps_to_repay
    repaid = "which no gain repays" if steps is None else f"repaid after {steps} step{'s' * (steps != 1)}"
    start_up = f"{verdict.start_up_seconds:.1f} s, {repaid}" if round(verdict.start_up_seconds, 1) else "none"
    return "\n".join(
        [
            as_text(table).rstrip(),
            "",
            f"Speed: {verdict.speed:.2f} times that under python ({lower:.2f} to {upper:.2f} in half of the steps)",
            f"Start-up cost: {start_up}",
            f"First gradient: {_describe_gradient(verdict.gradient)}",
        ]
    )


def _check_gradient(plain: ProbedRun, ours: ProbedRun) -> GradientCheck:
    if plain.record.weights != ours.record.weights:
        return GradientCheck(not_compared=_NOT_REPEATABLE.format("weights"))
    if plain.record.inputs != ours.record.inputs:
        return GradientCheck(not_compared=_NOT_REPEATABLE.format("batches"))
    wanted, found = plain.gradient, ours.gradient
    if wanted is None or found is None or not numpy.isfinite(wanted).all() or not wanted.any():
        return GradientCheck(not_compared="under python it is zero or not finite")
    tolerance = TOLERANCES[plain.record.rounding]
    difference = float(numpy.linalg.norm(found - wanted) / numpy.linalg.norm(wanted))
    return GradientCheck(difference, tolerance, differs=not difference <= tolerance)


def _describe_gradient(check: GradientCheck) -> str:
    if check.not_compared:
        return f"not compared, since {check.not_compared}."
    if not check.differs:
        return f"equal up to rounding, with a relative difference of {check.difference:.1e}"
    return (
        f"DIFFERENT by {check.difference:.1e}, where rounding explains {check.tolerance:.0e}. Unless the script's "
        "forward or loss is itself not repeatable, that is a fault of Wavelet's: --audit 1 may name the operator."
    )


def _milliseconds(seconds: float) -> str:
    return significant(1000 * seconds, 3)
