"""Measures a job's speed and memory with the plain loop, and with the default rule under decreasing budgets.

A budget such as ``"2x"`` is a multiple of one wave's step memory, and an integer budget is a total in bytes.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from statistics import median
from typing import Any, NamedTuple

from wavelet._utils.text.tables import Table, mebibytes, significant
from wavelet.budget.plan import BudgetError, Plan
from wavelet.engine.autotune import trial, untouched
from wavelet.exchange import Alone
from wavelet.jobs import Job
from wavelet.jobs.loops import WavesLoop
from wavelet.tools.report.frontier import Point
from wavelet.tools.report.meters import seconds_of
from wavelet.tools.report.progress import measuring
from wavelet.waves.schedules import Schedule

PLAIN = "plain loop"


class Tried(NamedTuple):
    """The plan, schedule and speed of a job that has trained a few steps within a budget."""

    name: str
    plan: Plan
    schedule: Schedule
    samples_per_second: float

    def point(self) -> Point:
        """Return this measurement's point in the report's plot of speed against memory."""
        return Point(
            self.name if self.name == PLAIN else f"budget {self.name}",
            "plain loop" if self.name == PLAIN else "plan",
            self.plan.peak_step_bytes,
            self.samples_per_second,
            measured=True,
        )

    def to_json(self) -> dict[str, Any]:
        """Return the measurement as JSON-serializable values."""
        return {
            "system": self.name,
            "step_bytes": self.plan.peak_step_bytes,
            "resting_bytes": self.plan.resting_bytes,
            "samples_per_second": self.samples_per_second,
            "schedule": str(self.schedule),
        }


@contextmanager
def copy_of(job: Job) -> Iterator[Job]:
    """Yield the job with copies of its weights, and without its scheduler. The random state is restored afterwards."""
    with untouched(job.model), trial(job.model, job.optimizer) as optimizer:
        yield replace(job, optimizer=optimizer, scheduler=None)


def try_budget(job: Job, batch: Any, name: str, *, steps: int = 4, **options: Any) -> Tried:
    """Train a copy of the job on one batch, with these options of the engine.

    Raises:
        BudgetError: No schedule fits the budget.
    """
    with copy_of(job) as copy, WavesLoop(copy, exchange=Alone(), **options) as loop:

        def step() -> None:
            loop.step(batch)()  # reading the loss waits for the device

        seconds = [seconds_of(step) for _ in range(steps)]
    assert loop.engine.plan is not None
    return Tried(name, loop.engine.plan, loop.engine.schedule, job.samples_per_batch / median(seconds[1:] or seconds))


def measure_tradeoff(job: Job, batch: Any) -> list[Tried]:
    """Measure the plain loop, microbatches in two waves, and 1/2 and 1/4 of their step memory, if they fit."""
    trials: list[Tried] = []
    with suppress(BudgetError):
        # The plain loop may not fit into memory, or the operating system may not report how much is free.
        with measuring("the plain loop's speed and memory"), suppress(ValueError):
            plain = try_budget(job, batch, PLAIN, steps=1, waves=1, microbatches=1, budget="auto")
            if "recomputed" not in plain.schedule.reason:  # it fits, and a ratio measures it exactly
                trials.append(try_budget(job, batch, PLAIN, waves=1, microbatches=1, budget="1x"))
        with measuring("the speed and memory of microbatches"):
            free = try_budget(job, batch, "2x", budget="2x") if trials else try_budget(job, batch, "1x", budget="1x")
        trials.append(free)
        for divisor in (2, 4):
            budget = free.plan.resting_bytes + free.plan.peak_step_bytes // divisor
            with measuring(f"the speed within {mebibytes(budget)} MiB"):
                trials.append(try_budget(job, batch, f"{mebibytes(budget)} MiB", budget=budget))
    return trials


def tradeoff_table(found: Sequence[Tried]) -> Table:
    """Return the table of speed and memory for each measured budget."""
    numbers = ("step MiB", "samples/s", "microbatches", "waves")
    table = Table("Speed against memory, measured on the first batch", ("budget", *numbers), numbers=numbers)
    for tried in found:
        table.row(
            tried.name,
            mebibytes(tried.plan.peak_step_bytes),
            significant(tried.samples_per_second),
            str(tried.schedule.microbatches),
            str(tried.schedule.waves),
        )
    return table
