"""Summarizes the paired benchmark: each row's results, the sources of the gain, and the means over several jobs.

A *row* is one of the compared loops. The typed dictionaries here are written to the JSON file, so their keys must stay.
"""

from collections.abc import Sequence
from statistics import geometric_mean, median
from typing import NamedTuple, TypedDict

from wavelet._utils.turns import Spread, speedups
from wavelet.tools.bench.paired.named_loops import in_order, loop_of
from wavelet.tools.bench.paired.rounds import PairedResults, RowEvents
from wavelet.tools.bench.paired.task import RoundReport, RowTotals


class Gain(NamedTuple):
    """The speed of one row relative to another."""

    row: str
    baseline: str
    title: str


GAINS = {
    "tuning": Gain("tuned", "written", "Gain from tuning"),
    "over_tuned": Gain("default", "tuned", "Wavelet over the tuned loop"),
    "second_wave": Gain("two-waves", "default", "Gain from microbatches in two waves"),
    "over_compiled": Gain("default", "compiled", "Wavelet over the compiled loop"),
    "over_sorted": Gain("default", "sorted", "Wavelet over the sorted loop"),
    "over_channels_last": Gain("default", "channels-last", "Wavelet over the loop in channels-last"),
    "over_tuned_bf16": Gain("default", "tuned-bf16", "Wavelet in float32 over the tuned loop in bf16"),
    "bf16_over_tuned_bf16": Gain("default-bf16", "tuned-bf16", "Wavelet in bf16 over the tuned loop in bf16"),
}


class SpeedRatio(TypedDict):
    """The median of the rounds' ratios, and their range. There is no range if only the totals compare."""

    ratio: float
    lowest: float | None
    highest: float | None


class RowSummary(SpeedRatio, RowTotals):
    """One row of a job. Its ratios are relative to the loop as written with which it took turns."""

    samples_per_second: float
    memory_ratio: float
    of_limit: float | None
    """The useful FLOP/s, as a share of those of a large matrix product."""
    first_loss: float
    last_loss: float


class JobSummary(TypedDict):
    """One job. Each of its ``groups`` has the rounds of some rows that took turns, among them ``written``."""

    job: str
    rounds: int
    steps: int
    ranks: int
    rate: str | None
    matmul_flops_per_second: float
    rows: dict[str, RowSummary]
    gains: dict[str, SpeedRatio]
    failures: dict[str, dict[str, str]]
    groups: list[dict[str, list[RoundReport]]]


class JobMeans(TypedDict):
    """Geometric means over the jobs, by the name of a row or gain and then by the key of the figure."""

    jobs: list[str]
    rows: dict[str, dict[str, float | None]]
    gains: dict[str, dict[str, float]]


def summarize(results: PairedResults) -> JobSummary:
    """Summarize the measurements of one job."""
    rows = in_order(row for group in results.groups for row in group)
    return JobSummary(
        job=results.task.job,
        rounds=results.task.rounds,
        steps=results.task.steps,
        ranks=results.task.ranks,
        rate=results.task.rate,
        matmul_flops_per_second=max(results.matmul_rates),
        rows={row: _summarize_row(results, row) for row in rows},
        gains={name: _gain(results, gain) for name, gain in GAINS.items() if {gain.row, gain.baseline} <= set(rows)},
        failures={row: {"reason": why.reason, "details": why.details} for row, why in results.failures.items()},
        groups=[{row: events.rounds for row, events in group.items()} for group in results.groups],
    )


def means(jobs: Sequence[JobSummary]) -> JobMeans:
    """Return the geometric means of the rows and gains that every job has."""
    found = JobMeans(jobs=[job["job"] for job in jobs], rows={}, gains={})
    for row in in_order(row for job in jobs for row in job["rows"]):
        summaries = [summary for job in jobs if (summary := _row_or_stand_in(job, row))]
        if len(summaries) == len(jobs):
            found["rows"][row] = {
                "ratio": _mean([summary["ratio"] for summary in summaries]),
                "memory_ratio": _mean([summary["memory_ratio"] for summary in summaries]),
                "of_limit": _mean([summary["of_limit"] for summary in summaries]),
            }
    for name in GAINS:
        if jobs and all(name in job["gains"] for job in jobs):
            found["gains"][name] = {"ratio": geometric_mean(job["gains"][name]["ratio"] for job in jobs)}
    return found


def _row_or_stand_in(job: JobSummary, row: str) -> RowSummary | None:
    """A technique that does not suit a job, as sorting without padding, would leave the tuned loop as it is."""
    is_unsuited = loop_of(row).technique is not None and row not in job["rows"] and row not in job["failures"]
    return job["rows"].get("tuned" if is_unsuited else row)


def _mean(figures: Sequence[float | None]) -> float | None:
    return geometric_mean(filter(None, figures)) if all(figures) else None


def _summarize_row(results: PairedResults, row: str) -> RowSummary:
    own, written = _beside_written(results, row)
    seconds = _seconds(own)
    if loop_of(row).technique == "grouped":  # its rounds have other batches, so only the totals compare
        rate = _overall_rate(own)
        speed = SpeedRatio(ratio=rate / _overall_rate(written), lowest=None, highest=None)
    else:
        rate = median(report["samples"] / took for report, took in zip(own.rounds, seconds, strict=True))
        speed = _median_and_range(_speedups(results, row))
    flops = own.flops or written.flops
    has_limit = not loop_of(row).is_bf16  # the rate of matrix products is that of float32
    return {
        "samples_per_second": rate,
        **speed,
        "memory_ratio": own.totals["peak_resident_bytes"] / written.totals["peak_resident_bytes"],
        "of_limit": sum(flops) / sum(seconds) / max(results.matmul_rates) if flops and has_limit else None,
        "first_loss": own.rounds[0]["training_loss"],
        "last_loss": own.rounds[-1]["training_loss"],
        **own.totals,
    }


def _gain(results: PairedResults, gain: Gain) -> SpeedRatio:
    """The two rows may be in different groups, so each is first compared with its own group's written loop."""
    pairs = zip(_speedups(results, gain.row), _speedups(results, gain.baseline), strict=True)
    return _median_and_range([ours / theirs for ours, theirs in pairs])


def _beside_written(results: PairedResults, row: str) -> tuple[RowEvents, RowEvents]:
    """Return the events of a row, and the events of the loop as written with which the row took turns."""
    return next((group[row], group["written"]) for group in results.groups if row in group)


def _seconds(events: RowEvents) -> list[float]:
    return [report["seconds"] for report in events.rounds]


def _overall_rate(events: RowEvents) -> float:
    return sum(report["samples"] for report in events.rounds) / sum(_seconds(events))


def _speedups(results: PairedResults, row: str) -> list[float]:
    own, written = _beside_written(results, row)
    return speedups(_seconds(own), over=_seconds(written))


def _median_and_range(ratios: Sequence[float]) -> SpeedRatio:
    spread = Spread.of(ratios)
    return SpeedRatio(ratio=spread.median, lowest=spread.lowest, highest=spread.highest)
