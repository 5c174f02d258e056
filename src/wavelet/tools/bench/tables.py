"""Formats a benchmark's results as a table and as JSON fields, and shows its progress.

A `Results` holds all runs of one job under one allocator, and its ``plan`` holds the benchmark's settings. A
`SystemRow` holds the medians of one system. ``over_ranks`` says that the benchmark ran on several ranks.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

from wavelet._utils.text.tables import Table, mebibytes, ratio, significant
from wavelet.tools.bench.launch import Event
from wavelet.tools.bench.rounds import BenchPlan, Measurement, Results
from wavelet.tools.bench.systems import Precision, System
from wavelet.tools.bench.verdict import SystemRow, geometric_means, judge, judge_ranks, limits, make_rows
from wavelet.tools.report.progress import Bar

# For each value of `over_ranks`, the tests that select the systems of each section. A system is "like for like" if it
# updates after every batch with the gradients of all ranks.
_SECTIONS: dict[bool, tuple[Callable[[System], bool], ...]] = {
    False: (
        lambda system: not system.compile and not system.autocast,
        lambda system: system.compile,
        lambda system: system.autocast,
    ),
    True: (
        lambda system: system.like_for_like and system.precision == "fp32",
        lambda system: system.like_for_like and system.precision == "bf16",
        lambda system: system.trains and not system.like_for_like,
        lambda system: not system.trains,
    ),
}


def results_table(title: str, rows: Sequence[SystemRow], *, over_ranks: bool) -> Table:
    """Return a table with a row per system, in sections of systems that are compared with each other."""
    columns = ("per s", "low–high", "ratio", "loss", "MB", "limit")
    numbers = columns if over_ranks else ("samples/s", "low–high", "ratio", "val. loss", "MiB")
    table = Table(title, ("system", *numbers), numbers=numbers)
    parts = [[row for row in rows if belongs(row.system)] for belongs in _SECTIONS[over_ranks]]
    for number, part in enumerate(part for part in parts if part):
        if number:
            table.section()
        for row in part:
            table.row(row.system.name, *_cells(row, over_ranks=over_ranks))
    return table


def _cells(row: SystemRow, *, over_ranks: bool) -> list[str]:
    if row.failure is not None:
        return ["fails", "", "", "", *([""] if over_ranks else []), ""]
    digits = 3 if over_ranks else 4
    megabytes = None if row.sent_bytes is None else row.sent_bytes / 1e6
    limit = "–" if row.of_limit is None else f"{row.of_limit:.0%}"
    return [
        significant(row.samples_per_second),
        f"{significant(row.lowest, digits)}–{significant(row.highest, digits)}",
        f"{ratio(row.ratio)}{' best' if row.best else ''}",
        significant(row.validation_loss),
        *([significant(megabytes, 3), limit] if over_ranks else [mebibytes(row.peak_resident_bytes)]),
    ]


def about_columns(plan: BenchPlan, *, apart: bool) -> list[str]:
    """Return the legend of a table over ranks. ``apart`` says that it has strategies with local steps."""
    measured = "counted on its link" if plan.rate else "computed, not measured"
    unlike = "no_sync and synchronous update half as often"
    if apart:
        unlike = "strategies mix weights once a period"
    return [
        "per s: samples of all ranks. loss: validation, at equal samples.",
        "ratio: times as fast as the best DDP of the same precision.",
        f"MB: what a rank sends for one batch, {measured}.",
        "limit: share of what the slower one of ceiling and all-reduce alone allows.",
        f"{unlike}: not like for like.",
    ]


def document(results: Sequence[Results]) -> dict[str, Any]:
    """Return the fields of the benchmark's JSON file: the measurements and their summaries.

    Returns:
        ``measurements``: every run, as `Measurement`, with its job and allocator.
        ``failures``: systems that could not be measured, as `Failure`.
        ``rows``: the tables, as `SystemRow`. ``verdicts``: as `DeviceVerdict` or `RankVerdict`.
        ``geometric_means``, on one device: for each allocator, ``over_ddp`` over the jobs without mlp-small-ops.
        ``sent_bytes_are``, over ranks: `measured` on the links, or `computed`.
    """
    fields = {
        "measurements": [_entry(table, run) for table in results for run in table.measurements],
        "failures": [_entry(table, failure) for table in results for failure in table.failures],
        "rows": [_entry(table, row) for table in results for row in make_rows(table)],
    }
    if results[0].plan.ranks > 1:
        verdicts = [
            {**asdict(verdict), "limit_seconds": _limit_seconds(table, verdict.precision)}
            for table in results
            for verdict in judge_ranks(table)
        ]
        return {**fields, "verdicts": verdicts, "sent_bytes_are": "measured" if results[0].plan.rate else "computed"}
    judged = [judge(table) for table in results]
    return {**fields, "verdicts": [asdict(verdict) for verdict in judged], "geometric_means": geometric_means(judged)}


def _entry(table: Results, part: Any) -> dict[str, Any]:
    """The fields of a dataclass that has a system, with the job and the allocator of its table."""
    fields = asdict(part)
    system = {"name": part.system.name, **fields.pop("system")}
    if table.plan.ranks > 1:
        system |= {"static_graph": False, "views": part.system.kind in ("ddp", "post-local")}
        if isinstance(part, Measurement | SystemRow):
            batches = table.plan.batches // table.plan.ranks
            seconds = part.seconds / batches if isinstance(part, Measurement) else _batch_seconds(table, part.system)
            fields |= {"batches": batches, "seconds_per_batch": seconds}
            fields |= {"busy_seconds_per_batch": part.busy_seconds, "sent_bytes_per_batch": part.sent_bytes}
    return {"job": table.plan.job, "allocator": table.allocator, "system": system, **fields}


def _batch_seconds(table: Results, system: System | None) -> float | None:
    return table.median(system, lambda run: run.seconds * table.plan.ranks / table.plan.batches)


def _limit_seconds(table: Results, precision: Precision) -> float | None:
    """The least time that a batch can take: the longer of computing alone and the all-reduce alone."""
    compute, exchange = (_batch_seconds(table, system) for system in limits(table, precision))
    return None if compute is None or exchange is None else max(compute, exchange)


class BenchProgress:
    """Advances a progress bar as the workers' events arrive.

    Args:
        announce: Whether to print a line when the very first step is done.
    """

    def __init__(self, bar: Bar, *, announce: bool) -> None:
        self._bar = bar
        self._announce = announce
        self._finished = 0

    def running(self, results: Results, number: int, system: System, event: Event) -> None:
        """Show an event of a system's run in round `number`."""
        plan = results.plan
        title = f"{plan.job}, {results.allocator}, round {number + 1}/{plan.rounds}: {system.name}"
        self.move(event, title, event.get("done", 0) * system.processes / plan.batches)

    def move(self, event: Event, title: str, share: float = 0.0) -> None:
        """Show an event of the run named `title`. `share` is the fraction of that run which is done."""
        if self._announce and event["event"] == "first_step":
            self._announce = False
            self._bar.say("The first step is done.")
        self._finished += event["event"] == "finish"
        note = f"loss {significant(event['loss'])}" if "loss" in event else ""
        self._bar.update(self._finished + share, note, title)
