"""`wavelet bench`: compares Wavelet with the plain loop and with data parallelism, job by job.

Without ``--device``, it runs on the CPU. ``--json`` names a file for the results, which ``--force`` may replace.
"""

import functools
import math
from collections.abc import Sequence
from typing import Annotated

import typer

from wavelet._utils.text.quantities import bits_per_second
from wavelet.jobs.catalogue import SUITES
from wavelet.tools.bench.hosts import why_not
from wavelet.tools.bench.paired.named_loops import BF16_LOOPS, LOOPS
from wavelet.tools.bench.paired.task import PairedTask
from wavelet.tools.bench.systems import choose_strategies, period_of
from wavelet.tools.cli.options import (
    FINE_TUNING,
    BatchSize,
    CommandError,
    Device,
    Experiment,
    Force,
    Json,
    RuleOption,
    Seed,
    choose_device,
    given,
    is_pretrained,
    json_file,
    names_in,
    refusing,
)
from wavelet.tools.report.machine import threads_of_rank

_SECONDS = 5.0
_DEMO_ROWS = ("default", "written-bf16", "default-bf16")
_NOT_OF_RANKS = ("against", "waves", "update", "compile", "demo", "device", "rows")
_NOT_PAIRED = ("against", "seconds", "waves", "update", "allocators")
_NOT_OF_PAPER = (*_NOT_PAIRED, "rows", "steps", "compile", "rate", "exchange", "seed", "demo")
_OF_DEMO_WAVES = ("demo_waves", "jobs", "rounds", "seed", "json", "force")

_paired_option = functools.partial(typer.Option, rich_help_panel="Paired rounds, the default for pretrained models")
_separate_option = functools.partial(typer.Option, rich_help_panel="Separate runs, the default for other jobs")
_timed_option = functools.partial(typer.Option, rich_help_panel="Separate runs, also on several ranks")
_ranks_option = functools.partial(typer.Option, rich_help_panel="Several ranks")
_paper_option = functools.partial(typer.Option, rich_help_panel="The paper's experiments")


def bench(
    context: typer.Context,
    jobs: Annotated[
        list[str] | None,
        typer.Argument(metavar="JOB…", help="Jobs, job files or models; 'pretrained' and 'long' are suites."),
    ] = None,
    *,
    rows: Annotated[str | None, _paired_option(help=f"Systems to compare: all, or some of {', '.join(LOOPS)}.")] = None,
    against: Annotated[
        str | None, _separate_option(help="Baselines: plain or plain,ddp.", show_default="plain,ddp")
    ] = None,
    seconds: Annotated[
        float | None, _timed_option(min=0.1, help="Approximate seconds per timed run.", show_default="5")
    ] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Timed batches, instead of --seconds.")] = None,
    rounds: Annotated[
        int | None, typer.Option(min=1, help="Runs of each system.", show_default="3; paired 8; paper 6")
    ] = None,
    waves: Annotated[int, _separate_option(min=2, help="Number of waves and of DDP processes.")] = 2,
    update: Annotated[
        list[RuleOption] | None, _separate_option(help="Update rule to measure; repeatable.", show_default="all")
    ] = None,
    compile: Annotated[
        bool | None, typer.Option(help="Also measure with torch.compile.", show_default="compile")
    ] = None,
    allocators: Annotated[
        str | None, _timed_option(help="Allocators to measure, from glibc,tcmalloc,pool.", show_default="those found")
    ] = None,
    ranks: Annotated[int | None, _ranks_option(min=2, help="Compare with DDP on this many ranks.")] = None,
    rate: Annotated[
        str | None, _ranks_option(help="Bandwidth of each rank's link, such as 500mbit.", show_default="one host")
    ] = None,
    exchange: Annotated[
        list[str] | None,
        _ranks_option(help="Strategy to measure, such as 'LocalSGD(period=8)'; repeatable.", show_default="none"),
    ] = None,
    batch_size: BatchSize = None,
    device: Device = None,
    seed: Seed = 0,
    demo: Annotated[bool, typer.Option("--demo", help="Run a short comparison with the plain loop.")] = False,
    demo_waves: Annotated[
        bool, typer.Option("--demo-waves", help="Show the waves against DDP, on two ranks with an emulated slow link.")
    ] = False,
    paper: Annotated[
        bool, _paper_option("--paper", help="Repeat the paper's experiments, on its models or on those that JOB names.")
    ] = False,
    experiment: Annotated[
        Experiment | None, _paper_option(help="With --paper: only data or model parallelism.", show_default="both")
    ] = None,
    json: Json = None,
    force: Force = False,
) -> None:
    """Compare Wavelet with the plain loop and DDP, in separate processes that take turns."""
    from wavelet.tools.cli.bench_paired import bench_paired, default_steps, demo_job
    from wavelet.tools.cli.bench_paper import bench_paper
    from wavelet.tools.cli.bench_systems import BenchSetting, allocators_in, bench_systems, systems_on_device

    target = json_file(json, force)
    if demo_waves:
        _check_demo_waves(jobs, given(context, *(name for name in context.params if name not in _OF_DEMO_WAVES)))
        from wavelet.tools.cli.bench_waves import bench_waves  # only now, since it needs torch.distributed

        bench_waves(seed, rounds, target)
        return
    _check_paper(paper, experiment, given(context, *_NOT_OF_PAPER))
    if paper:
        bench_paper(jobs or [], experiment, device, ranks, batch_size, rounds, target)
        return
    _check_length(seconds, steps)
    _check_ranks(ranks, rate, given(context, *_NOT_OF_RANKS))
    if exchange and not ranks:
        raise CommandError("--exchange compares distributed strategies: give --ranks too")
    if not jobs and not demo:
        raise CommandError("give a JOB, or --demo")
    jobs = [job for name in jobs or () for job in SUITES.get(name, [name])]
    unpaired = given(context, *_NOT_PAIRED)
    if rows or not jobs or (any(map(is_pretrained, jobs)) and not ranks and not unpaired):
        if unpaired:
            raise CommandError(
                f"{', '.join(unpaired)} cannot be combined with {'--rows' if rows else '--demo and no JOB'}"
            )
        chosen = _rows(rows, compile, choose_device(device), demo=demo)
        task = functools.partial(
            PairedTask,
            seed=seed,
            batch_size=batch_size,
            device=choose_device(device),
            fine_tuning=FINE_TUNING.get(),
            evaluate=demo,
        )
        jobs = jobs or [demo_job("with the plain loop and with Wavelet in turn.")]
        tasks = [task(job, rounds or 8, steps or default_steps(job)) for job in dict.fromkeys(jobs)]
        bench_paired(tasks, chosen, target)
        return
    with refusing(ValueError):
        period = max(map(period_of, exchange or ()), default=1)
    if ranks:
        systems = choose_strategies(ranks, threads_of_rank(ranks), exchange, period) if exchange else []
    else:
        systems = systems_on_device(against, waves, update, compile, device, demo=demo)
    setting = BenchSetting(
        systems=systems,
        allocators=allocators_in(allocators, demo),
        seconds=None if steps else seconds or _SECONDS,
        steps=steps,
        rounds=rounds or (2 if demo else 3),
        waves=waves,
        ranks=ranks or 1,
        rate=rate,
        seed=seed,
        batch_size=batch_size,
        device=device,
        period=period,
    )
    bench_systems(jobs, setting, target, demo=demo)


def _check_demo_waves(jobs: Sequence[str] | None, others: Sequence[str]) -> None:
    import torch.distributed as dist

    if jobs:
        raise CommandError("--demo-waves has its own model: to measure a JOB over a slow link, give --ranks and --rate")
    if others:
        raise CommandError(f"{', '.join(others)} cannot be combined with --demo-waves: leave it out")
    if not dist.is_available() or not dist.is_gloo_available():
        raise CommandError("--demo-waves runs two ranks, but this build of torch has no torch.distributed with gloo")


def _check_paper(paper: bool, experiment: Experiment | None, others: Sequence[str]) -> None:
    if paper and others:
        raise CommandError(f"{', '.join(others)} cannot be combined with --paper: leave it out")
    if experiment and not paper:
        raise CommandError("--experiment chooses one of the paper's experiments: give --paper too")


def _check_length(seconds: float | None, steps: int | None) -> None:
    if seconds and not math.isfinite(seconds):
        raise CommandError(f"--seconds {seconds} makes no sense: give a number")
    if steps and seconds:
        raise CommandError("give --steps or --seconds, not both")


def _rows(text: str | None, compile: bool | None, device: str, *, demo: bool) -> list[str]:
    from wavelet.tools.bench.bf16 import is_bf16_fast

    if text and text != "all":
        rows = names_in("--rows", text, list(LOOPS))
    else:
        usual = _DEMO_ROWS if demo and not text else LOOPS
        rows = [row for row in usual if row not in BF16_LOOPS or is_bf16_fast(device)]
    return rows if compile is None else [row for row in rows if row != "compiled"] + ["compiled"] * compile


def _check_ranks(ranks: int | None, rate: str | None, others: Sequence[str]) -> None:
    """Validate ``--ranks`` and ``--rate``.

    Args:
        others: The options on the command line that cannot be combined with ``--ranks``.

    Raises:
        CommandError: The options conflict, the rate is malformed, or this machine cannot limit the bandwidth.
    """
    if ranks is None:
        if rate is not None:
            raise CommandError("--rate limits the bandwidth between ranks: give --ranks too")
        return
    if others:
        raise CommandError(f"{', '.join(others)} cannot be combined with --ranks: leave it out")
    if rate is None:
        return
    with refusing(ValueError):
        bits_per_second(rate)
    reason = why_not()
    if reason is not None:
        raise CommandError(f"--rate needs a network namespace for each rank, which is not available here: {reason}")
