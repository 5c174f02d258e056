"""Runs the paired benchmark on one job: starts as many rows together as memory allows, and lets them take turns.

A *row* is one of the compared loops in `LOOPS`, and has a process of its own.
"""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import cast

import torch

from wavelet.devices.allocator import VARIABLE, environment, standard_allocator
from wavelet.devices.available_memory import available_bytes
from wavelet.tools.bench.launch import Event, Launch, RunFailed, Workers
from wavelet.tools.bench.paired.named_loops import LOOPS
from wavelet.tools.bench.paired.row import matmul_rate, run_row
from wavelet.tools.bench.paired.task import PairedTask, RoundReport, RowTotals
from wavelet.tools.bench.turns import recording_failure, take_turns


@dataclass
class RowEvents:
    """What the process of one row sent. ``flops`` has each batch's useful FLOPs, if this row has counted them."""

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
    waiting = [row for row in LOOPS if row in rows and row != "written"]
    while waiting or not comparison.groups:
        with contextlib.ExitStack() as stack:
            workers = _start_group(comparison, waiting, stack, progress)
            comparison.groups.append(_measure_group(comparison, workers, progress))
    return comparison


def row_environment(row: str) -> dict[str, str]:
    """Return a row's environment variables, which select its allocator.

    The loop as written gets the C library's allocator, tuned loops get the pool, and Wavelet gets no setting.
    """
    names = environment(standard_allocator())
    names.pop(VARIABLE, None)
    if LOOPS[row].kind != "engine":
        names[VARIABLE] = "pool" if LOOPS[row].kind == "tuned" else "system"
    return names


def _start_group(
    comparison: PairedResults, waiting: list[str], stack: contextlib.ExitStack, progress: Callable[[str, Event], None]
) -> dict[str, Workers]:
    """Start the written loop and the rows that fit beside it, at least one, and remove those from `waiting`."""
    workers = {}

    def start(row: str) -> Event:
        progress(row, {"event": "start"})
        launch = Launch(partial(run_row, replace(comparison.task, row=row)), row_environment(row))
        worker = stack.enter_context(Workers([launch]))
        (ready,) = worker.receive()
        workers[row] = worker
        if row == "tuned":
            comparison.task = replace(comparison.task, threads=ready["threads"])
        return ready

    written = start("written")
    waiting[:] = [row for row in waiting if row in written["suitable"]]
    while waiting:
        # Two waves take up to twice the written loop's memory, and the running processes need room to grow.
        needed = written["peak_resident_bytes"] * (3 if waiting[0] == "predicted" else 2)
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
        (event,) = workers[row].turn()
        progress(row, event)
        return cast("RoundReport", event)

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
                (result,) = worker.turn()
                runs[row] = RowEvents(rounds[row], result["totals"], result["flops"])
                worker.close()  # its exit must not disturb the next row
    return runs
