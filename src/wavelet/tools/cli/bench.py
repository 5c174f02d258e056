"""`wavelet bench`: compares Wavelet with the plain loop and with data parallelism, job by job.

Without ``--device``, it runs on the CPU. ``--json`` names a file for the results, which ``--force`` may replace.
"""

import functools
import inspect
import math
from collections.abc import Sequence
from typing import Annotated

import typer

from wavelet._utils.text.quantities import bits_per_second
from wavelet.jobs.catalogue import SUITES
from wavelet.tools.bench.hosts import why_not
from wavelet.tools.bench.paired.named_loops import BF16_LOOPS, LOOPS
from wavelet.tools.bench.paired.task import PairedTask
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
    json_file,
    names_in,
    refusing,
)
from wavelet.tools.report.machine import threads_of_rank

_DEMO_ROWS = ("default", "written-bf16", "default-bf16")
_ROWS_OF_ONE_PROCESS = ("compiled", "sorted", "grouped")
"""These tune a single process by hand."""
_RULES_OF_RANKS = (RuleOption.predicted, RuleOption.neighbour)
_NOT_OF_RANKS = ("compile", "demo", "device")
_NOT_OF_PAPER = ("waves", "update", "rows", "steps", "compile", "rate", "exchange", "seed", "demo")
_OF_DEMO_WAVES = ("demo_waves", "jobs", "rounds", "seed", "json", "force")
_ROUNDS = 8

_systems_option = functools.partial(typer.Option, rich_help_panel="Systems")
_ranks_option = functools.partial(typer.Option, rich_help_panel="Several ranks")
_paper_option = functools.partial(typer.Option, rich_help_panel="The paper's experiments")


def bench(
    context: typer.Context,
    jobs: Annotated[
        list[str] | None,
        typer.Argument(metavar="JOB…", help="Jobs, job files or models; 'pretrained' and 'long' are suites."),
    ] = None,
    *,
    rows: Annotated[
        str | None, _systems_option(help=f"Systems to compare: all, or some of {', '.join(LOOPS)}.")
    ] = None,
    update: Annotated[list[RuleOption] | None, _systems_option(help="Update rule to measure; repeatable.")] = None,
    waves: Annotated[int, _systems_option(min=2, help="Number of waves of an asynchronous rule.")] = 2,
    compile: Annotated[bool | None, _systems_option(help="Add or leave out the row 'compiled'.")] = None,
    steps: Annotated[int | None, typer.Option(min=1, help="Batches in a round.")] = None,
    rounds: Annotated[int | None, typer.Option(min=1, help="Turns of each system.", show_default="8; paper 6")] = None,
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
    _check_ranks(ranks, rate, given(context, *_NOT_OF_RANKS))
    if exchange and not ranks:
        raise CommandError("--exchange compares distributed strategies: give --ranks too")
    if not jobs and not demo:
        raise CommandError("give a JOB, or --demo")
    jobs = [job for name in jobs or () for job in SUITES.get(name, [name])]
    rules = update or (_RULES_OF_RANKS if ranks and not (rows or exchange) else ())
    changed = [*("default" if rule is RuleOption.synchronous else rule.value for rule in rules), *(exchange or ())]
    rows = rows or ("tuned,default" if changed else None)
    chosen = [*_rows(rows, compile, choose_device(device), demo=demo), *changed]
    if ranks:
        chosen = _rows_on_ranks(chosen, are_named=rows != "all")
    with refusing(ValueError):
        period = math.lcm(*map(_period_of, exchange or ()))
    task = functools.partial(
        PairedTask,
        seed=seed,
        batch_size=batch_size,
        device=choose_device(device),
        fine_tuning=FINE_TUNING.get(),
        evaluate=demo or bool(changed),
        threads=threads_of_rank(ranks) if ranks else None,
        waves=waves,
        ranks=ranks or 1,
        rate=rate,
    )
    jobs = list(dict.fromkeys(jobs)) or [demo_job("with the plain loop and with Wavelet in turn.")]
    num_steps = (math.ceil((steps or default_steps(job)) / period) * period for job in jobs)  # only whole periods
    bench_paired([task(job, rounds or _ROUNDS, own) for job, own in zip(jobs, num_steps, strict=True)], chosen, target)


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


def _period_of(strategy: str) -> int:
    """Return the number of updates between two synchronizations of a strategy, or raise ValueError."""
    from wavelet.exchange.parsing import complete_choice_of

    made = complete_choice_of(strategy)
    call = inspect.signature(made.func).bind(*made.args, **made.keywords)
    call.apply_defaults()
    period = call.arguments.get("period")
    if not isinstance(period, int):
        return 1
    if period < 1:
        raise ValueError(f"{strategy} makes no sense: give a period of at least one update")
    return period


def _rows_on_ranks(rows: Sequence[str], *, are_named: bool) -> list[str]:
    others = [row for row in rows if row in _ROWS_OF_ONE_PROCESS]
    if others and are_named:
        raise CommandError(f"{', '.join(others)} cannot run on several ranks: leave it out of --rows")
    return [row for row in rows if row not in others]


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
