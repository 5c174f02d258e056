"""Runs the paired benchmark on one job: starts as many rows together as memory allows, and lets them take turns.

A *row* is one of the compared loops, and has a process of its own for each rank.
"""

import contextlib
import itertools
import os
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean

import torch

from wavelet._utils.turns import RunFailed, recording_failure, take_turns
from wavelet.devices.allocator import VARIABLE
from wavelet.devices.available_memory import available_bytes
from wavelet.tools.bench.hosts import Hosts
from wavelet.tools.bench.launch import Event, Launch, Workers
from wavelet.tools.bench.paired.named_loops import in_order, loop_of
from wavelet.tools.bench.paired.row import matmul_rate, run_row
from wavelet.tools.bench.paired.task import PairedTask, RoundReport, RowTotals


@dataclass
class RowEvents:
    """What a row's processes sent, the totals only from its first rank.

    ``flops`` has each batch's useful FLOPs, if this row has counted them.
    """

    rounds: list[RoundReport]
    totals: RowTotals
    flops: list[float] | None


@dataclass
class PairedResults:
    """The measurements of one job.

    Args:
        groups: For each set of rows that took turns, the events by row. Every group has the baseline row ``written``.
        matmul_rates: The FLOP/s of a large matrix product, measured after every round.
    """

    task: PairedTask
    groups: list[dict[str, RowEvents]] = field(default_factory=list)
    failures: dict[str, RunFailed] = field(default_factory=dict)
    matmul_rates: list[float] = field(default_factory=list)


def compare(task: PairedTask, rows: Sequence[str], progress: Callable[[str, Event], None]) -> PairedResults:
    """Measure `rows` against the loop as written.

    Rows that do not suit the job are left out, such as ``sorted`` without padding, or bf16 for a job with autocast.

    Args:
        task: The job, its device, the number of rounds, and the number of batches in a round.
        rows: The names of the loops to measure.
        progress: A callback that gets a row's name and an event, when the row starts and after each of its rounds.

    Raises:
        RunFailed: The loop as written failed, so there is nothing to compare with.
    """
    comparison = PairedResults(task)
    waiting = [row for row in in_order(rows) if row != "written"]
    while waiting or not comparison.groups:
        with contextlib.ExitStack() as stack:
            workers = _start_group(comparison, waiting, stack, progress)
            comparison.groups.append(_measure_group(comparison, workers, progress))
    return comparison


def row_environment(row: str) -> dict[str, str]:
    """Return a row's environment variables, which select its allocator.

    The loop as written gets the C library's allocator, tuned loops get the pool, and Wavelet gets no setting.
    """
    names = {name: value for name, value in os.environ.items() if name not in ("LD_PRELOAD", VARIABLE)}
    if (kind := loop_of(row).kind) != "engine":
        names[VARIABLE] = "pool" if kind == "tuned" else "system"
    return names


def _start_group(
    comparison: PairedResults, waiting: list[str], stack: contextlib.ExitStack, progress: Callable[[str, Event], None]
) -> dict[str, Workers]:
    """Start the written loop and the rows that fit beside it, at least one, and remove those from `waiting`."""
    workers, ranks = {}, comparison.task.ranks
    folder = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
    hosts = stack.enter_context(Hosts(ranks, rate=rate)) if (rate := comparison.task.rate) else [None] * ranks
    numbers = itertools.count()

    def start(row: str) -> Event:
        progress(row, {"event": "start"})
        task = replace(comparison.task, row=row, rendezvous=f"{folder}/{next(numbers)}")
        tasks = (replace(task, rank=rank, evaluate=task.evaluate and not rank) for rank in range(ranks))
        variables = row_environment(row)
        launches = [Launch(partial(run_row, own), variables, host) for own, host in zip(tasks, hosts, strict=True)]
        worker = stack.enter_context(Workers(launches))
        ready = worker.receive()[0]
        workers[row] = worker
        if row == "tuned":
            comparison.task = replace(comparison.task, threads=ready["threads"])
        return ready

    written = start("written")
    waiting[:] = [row for row in waiting if row not in written["unsuited"]]
    while waiting:
        # Two waves take up to twice the written loop's memory, and the running processes need room to grow.
        needed = ranks * written["peak_resident_bytes"] * (3 if loop_of(waiting[0]).changes_update else 2)
        if len(workers) > 1 and (comparison.task.device != "cpu" or available_bytes(torch.device("cpu")) < needed):
            break
        row = waiting.pop(0)
        with recording_failure(comparison.failures, row, baseline="written"):
            start(row)
    return workers


def _measure_group(
    comparison: PairedResults, workers: dict[str, Workers], progress: Callable[[str, Event], None]
) -> dict[str, RowEvents]:
    def turn(row: str, number: int) -> RoundReport:
        events = workers[row].turn()
        report = RoundReport(
            samples=sum(event["samples"] for event in events),
            seconds=max(event["seconds"] for event in events),
            training_loss=fmean(event["training_loss"] for event in events),
        )
        progress(row, {"event": "round", **report})
        return report

    task, failures, runs = comparison.task, comparison.failures, {}
    rounds = take_turns(
        workers,
        task.rounds,
        turn,
        failures=failures,
        after_round=lambda _: comparison.matmul_rates.append(matmul_rate(task.device)),
    )
    for row, worker in workers.items():
        if row not in failures:
            with recording_failure(failures, row, baseline="written"):
                result = worker.turn()[0]
                runs[row] = RowEvents(rounds[row], result["totals"], result["flops"])
                worker.close()  # its exit must not disturb the next row
    return runs
