"""Starts the rows of one job, as many together as memory allows, and lets them take turns."""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from wavelet.bench.launch import Conversation, Event, RunFailed
from wavelet.bench.paired.limit import matmul_rate
from wavelet.bench.paired.task import ROWS, TUNED, Task
from wavelet.devices.allocator import VARIABLE, environment, standard_allocator


@dataclass
class Run:
    """The events that the process of one row sent."""

    rounds: list[Event] = field(default_factory=list)
    totals: Event = field(default_factory=dict)


@dataclass
class Comparison:
    """The measurements of one job.

    Args:
        groups: runs by row, for each set of rows that took turns. Every group has the row ``written``.
        matmul_rates: FLOP/s, measured before every round.
    """

    task: Task
    groups: list[dict[str, Run]] = field(default_factory=list)
    failures: dict[str, RunFailed] = field(default_factory=dict)
    matmul_rates: list[float] = field(default_factory=list)


def compare(task: Task, rows: Sequence[str], progress: Callable[[str, Event], None]) -> Comparison:
    """Measure `rows` against the loop as written. ``grouped`` is left out where there is no padding.

    Raises:
        RunFailed: the loop as written failed, so there is nothing to compare with.
    """
    comparison = Comparison(task)
    waiting = [row for row in ROWS if row in rows and row != "written"]
    while waiting or not comparison.groups:
        with contextlib.ExitStack() as stack:
            workers = _start_group(comparison, waiting, stack, progress)
            comparison.groups.append(_take_turns(comparison, workers, progress))
    return comparison


def row_environment(row: str) -> dict[str, str]:
    """The C library's allocator for the written loop, the pool for tuned loops, and no setting for Wavelet."""
    names = environment(standard_allocator())
    names.pop(VARIABLE, None)
    if row == "written" or row in TUNED:
        names[VARIABLE] = "pool" if row in TUNED else "system"
    return names


def _start_group(
    comparison: Comparison, waiting: list[str], stack: contextlib.ExitStack, progress: Callable[[str, Event], None]
) -> dict[str, Conversation]:
    """Start the written loop and the rows that fit beside it, at least one, and remove those from `waiting`."""
    workers = {}

    def start(row: str) -> Event:
        progress(row, {"event": "start"})
        task = replace(comparison.task, row=row)
        worker = stack.enter_context(Conversation(task, row_environment(row), "wavelet.bench.paired.worker"))
        ready = worker.receive()
        workers[row] = worker
        if row == "tuned":
            comparison.task = replace(comparison.task, threads=ready["threads"])
        return ready

    written = start("written")
    if "grouped" in waiting and not written["padded"]:
        waiting.remove("grouped")
    while waiting:
        # Replicas take up to twice the written loop's memory, and the running processes need room to grow.
        needed = written["peak_resident_bytes"] * (3 if waiting[0] == "predicted" else 2)
        if len(workers) > 1 and (comparison.task.device != "cpu" or _available_bytes() < needed):
            break
        row = waiting.pop(0)
        with _recording_failure(comparison, row):
            start(row)
    return workers


def _take_turns(
    comparison: Comparison, workers: dict[str, Conversation], progress: Callable[[str, Event], None]
) -> dict[str, Run]:
    runs = {row: Run() for row in workers}

    def alive() -> list[str]:
        return [row for row in workers if row not in comparison.failures]

    for number in range(comparison.task.rounds):
        comparison.matmul_rates.append(matmul_rate(comparison.task.device))
        for row in alive()[:: -1 if number % 2 else 1]:  # alternating the order cancels a drift of the machine
            with _recording_failure(comparison, row):
                runs[row].rounds.append(workers[row].ask())
                progress(row, runs[row].rounds[-1])
    for row in alive():
        with _recording_failure(comparison, row):
            runs[row].totals = workers[row].ask()
            workers[row].wait()  # its exit must not disturb the check that the next row times
    return {row: runs[row] for row in alive()}


@contextlib.contextmanager
def _recording_failure(comparison: Comparison, row: str) -> Iterator[None]:
    try:
        yield
    except RunFailed as failure:
        if row == "written":
            raise
        comparison.failures[row] = failure


def _available_bytes() -> float:
    """Memory that a new process can use, within a container's limit; 0 where the system does not say."""

    def number(path: str, key: str, default: float) -> float:
        with contextlib.suppress(OSError):
            if match := re.search(rf"^{key}\s*(\d+)", Path(path).read_text(encoding="utf-8"), re.MULTILINE):
                return int(match[1])
        return default

    container = number("/sys/fs/cgroup/memory.max", "", math.inf) - number("/sys/fs/cgroup/memory.stat", "anon", 0)
    return min(container, 1024 * number("/proc/meminfo", "MemAvailable:", 0))
