"""Measures the systems of one job with fresh processes for every run, all on the same number of batches.

A *system* is one of the compared ways to train, such as the plain loop, DDP, or Wavelet with one update rule. In each
*round*, every system runs once.
"""

import functools
import math
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median

from wavelet.devices.allocator import VARIABLE, environment
from wavelet.jobs import FineTuning
from wavelet.tools.bench.hosts import Host, cores_of
from wavelet.tools.bench.launch import Event, Launch, RunFailed, Workers
from wavelet.tools.bench.system_run import NUM_SEEDS, Spec, run_system
from wavelet.tools.bench.systems import System, round_up
from wavelet.tools.bench.turns import take_turns

# A callback for a worker's progress events, which are dictionaries such as {"event": "progress", "done": 5, ...}.
Hear = Callable[[Event], None]

_SHORT = 10


@dataclass(frozen=True)
class BenchPlan:
    """The settings with which every system is measured on a job.

    Args:
        job: The job's name in tables.
        spec: The name of a built-in job, or the path of a job file.
        batches: The number of timed batches in a run, over all processes.
        multiple: A number that divides ``batches`` and ``warmup``, so that each wave and process gets equally many.
        warmup: The number of batches before the clock starts, over all processes.
        seed: The seed of the first round. Round r uses ``seed + r``.
        batch_size: The samples in one batch of one process; None for the job's own.
        ranks: The number of processes of every system. With 1, each system has as many as suit it.
        rate: The bandwidth of each rank's link, such as ``"500mbit"``. With None the ranks share one host, and their
            traffic is not measured.
        tries_bf16: Whether some systems run again under bf16 autocast.
    """

    job: str
    spec: str
    batches: int
    multiple: int
    rounds: int
    warmup: int
    seed: int = 0
    batch_size: int | None = None
    device: str = "cpu"
    ranks: int = 1
    rate: str | None = None
    fine_tuning: FineTuning | None = None
    tries_bf16: bool = False


@dataclass(frozen=True)
class Measurement:
    """One run of one system. The speed is measured in wall-clock time, and the memory is summed over the processes.

    Args:
        busy_seconds: The time per batch for which a process's cores were busy, including their work for the network.
        sent_bytes: The bytes that a process sent per batch. They are computed if the ranks have no links of their own.
        training_loss, validation_loss, validation_accuracy: The first process's results; None if nothing is trained.
    """

    system: System
    round: int
    seed: int
    samples: int
    seconds: float
    samples_per_second: float
    busy_seconds: float
    sent_bytes: float
    training_loss: float | None
    validation_loss: float | None
    validation_accuracy: float | None
    peak_resident_bytes: int


@dataclass(frozen=True)
class Failure:
    """A system that could not be measured, and why."""

    system: System
    reason: str
    details: str


@dataclass
class Results:
    """The measurements of all systems on one job under one allocator.

    Args:
        systems: The compared systems, in the order of the first round.
        measurements: The runs, in the order in which they were made.
        allocator: The name of the memory allocator that all systems use, such as ``"glibc"`` or ``"pool"``.
    """

    plan: BenchPlan
    allocator: str
    systems: Sequence[System]
    measurements: list[Measurement] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)

    def runs(self, system: System) -> list[Measurement]:
        """Return the measurements of `system`."""
        return [run for run in self.measurements if run.system == system]

    def why_not(self, system: System) -> str | None:
        """Return why `system` has no results, or None if it has. A single failure voids all of its runs."""
        reasons = [failure.reason for failure in self.failures if failure.system == system]
        return reasons[-1] if reasons else None if self.runs(system) else "not run"

    def median(self, system: System | None, value: Callable[[Measurement], float | None]) -> float | None:
        """Return the median of ``value(run)`` over the runs of `system`; None if it has no results."""
        if system is None or self.why_not(system):
            return None
        found = [figure for figure in map(value, self.runs(system)) if figure is not None]
        return median(found) if found else None

    def rate(self, system: System | None) -> float | None:
        """Return the median samples per second of `system`; None if it has no results."""
        return self.median(system, lambda run: run.samples_per_second)

    def fastest(self, wanted: Callable[[System], bool]) -> System | None:
        """Return the measured system with the highest median rate among those that `wanted` accepts, or None."""
        rates = {system: rate for system in self.systems if wanted(system) and (rate := self.rate(system)) is not None}
        return max(rates, key=lambda system: rates[system], default=None)


def calibrate(
    plan: BenchPlan,
    systems: Sequence[System],
    *,
    seconds: float | None,
    allocator: str,
    hosts: Sequence[Host] | None = None,
    on_event: Hear = lambda event: None,
) -> tuple[BenchPlan, dict[System, float]]:
    """Run each system briefly, for about ten batches per rank at most, to choose the length of the timed runs.

    Args:
        seconds: The desired duration of the fastest system's timed run; None to keep the plan's number of batches.

    Returns:
        `plan` with enough batches for that duration, but no fewer than before, and the samples per second of each
        system that has not failed.
    """
    short = replace(plan, batches=min(plan.batches, round_up(_SHORT * plan.ranks, plan.multiple)))
    rates, shortest = {}, math.inf
    for system in systems:
        try:
            run = measure(system, short, 0, hosts, allocator=allocator, on_event=on_event, evaluate=False)
            rates[system], shortest = run.samples_per_second, min(shortest, run.seconds)
        except RunFailed:  # the timed rounds will report the failure
            pass
    if seconds is None or not rates:
        return plan, rates
    batches = max(plan.batches, math.ceil(short.batches * seconds / shortest))
    return replace(plan, batches=round_up(batches, plan.multiple)), rates


def run_rounds(
    results: Results,
    hosts: Sequence[Host] | None = None,
    on_run: Callable[[int, System, Event], None] = lambda number, system, event: None,
) -> None:
    """Run each system of `results` once per round, and add the measurements and failures to `results`.

    A system that fails is left out of the later rounds.

    Args:
        hosts: The simulated host of each rank; None to run all ranks directly on this machine.
        on_run: A callback that gets the round's number, the system and each event. A run's last event is ``finish``.

    Raises:
        RunFailed: The plain loop itself failed, so there is nothing to compare with.
    """
    plan = results.plan

    def turn(system: System, number: int) -> None:
        hear = functools.partial(on_run, number, system)
        try:
            results.measurements.append(
                measure(system, plan, number, hosts, allocator=results.allocator, on_event=hear)
            )
        except RunFailed:
            for skipped in range(number, plan.rounds):
                on_run(skipped, system, {"event": "finish"})
            raise
        hear({"event": "finish"})

    failures: dict[System, RunFailed] = {}
    take_turns(results.systems, plan.rounds, turn, failures=failures)
    results.failures += [Failure(system, why.reason, why.details) for system, why in failures.items()]


def measure(
    system: System,
    plan: BenchPlan,
    number: int,
    hosts: Sequence[Host] | None = None,
    *,
    allocator: str,
    on_event: Hear,
    evaluate: bool = True,
) -> Measurement:
    """Run `system` for round `number` in fresh processes, each with its share of the plan's batches.

    With ``evaluate``, rank 0 of a system that trains measures the validation loss at the end.

    Raises:
        RunFailed: A process failed.
    """
    seed = (plan.seed + number) % NUM_SEEDS
    with tempfile.TemporaryDirectory() as folder:
        specs = [
            Spec(
                job=plan.spec,
                system=system,
                seed=seed,
                batch_size=plan.batch_size,
                device=plan.device,
                warmup=plan.warmup // system.processes,
                steps=plan.batches // system.processes,
                rank=rank,
                rendezvous=f"{folder}/rendezvous",
                cores=hosts[rank].cores if hosts else cores_of(rank, plan.ranks) if plan.ranks > 1 else None,
                link=hosts[rank].interface if hosts else None,
                evaluate=evaluate and system.trains and rank == 0,
                fine_tuning=plan.fine_tuning,
            )
            for rank in range(system.processes)
        ]
        # Without a setting the engine would take the pool, and all systems of a table must share one allocator.
        runs = run_side_by_side(specs, {VARIABLE: "system", **environment(allocator)}, on_event, hosts=hosts)
    seconds = max(run["end"] for run in runs) - min(run["start"] for run in runs)
    samples = sum(run["samples"] for run in runs)
    return Measurement(
        system=system,
        round=number,
        seed=seed,
        samples=samples,
        seconds=seconds,
        samples_per_second=samples / seconds,
        busy_seconds=fmean(run["busy_seconds"] for run in runs) / specs[0].steps,
        sent_bytes=fmean(run["sent_bytes"] for run in runs) / specs[0].steps,
        training_loss=runs[0]["training_loss"],
        validation_loss=runs[0]["validation_loss"],
        validation_accuracy=runs[0]["validation_accuracy"],
        peak_resident_bytes=sum(run["peak_resident_bytes"] for run in runs),
    )


def run_side_by_side(
    specs: Sequence[Spec], variables: dict[str, str], on_event: Hear, *, hosts: Sequence[Host] | None = None
) -> list[Event]:
    """Run one worker for each spec, start their timed parts together, and return their results.

    ``variables`` are the environment variables of the workers.
    """
    launches = [
        Launch(functools.partial(run_system, spec), variables, hosts[spec.rank] if hosts else None) for spec in specs
    ]
    with Workers(launches, on_event) as workers:
        workers.receive()
        return workers.turn()
