"""`wavelet bench` in fresh processes: compares the plain loop, DDP and Wavelet, on one rank or several."""

import contextlib
import functools
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass

import torch

from wavelet._utils.text.tables import show
from wavelet.devices.allocator import INSTALL_TCMALLOC, environment, find_tcmalloc, standard_allocator
from wavelet.jobs.loops import warmup_batches
from wavelet.tools.bench.bf16 import BF16_CAVEAT, is_bf16_fast, is_in_float32
from wavelet.tools.bench.hosts import Host, Hosts
from wavelet.tools.bench.launch import RunFailed
from wavelet.tools.bench.provenance import bench_header
from wavelet.tools.bench.rounds import BenchPlan, Results, calibrate, run_rounds
from wavelet.tools.bench.systems import (
    BUCKETS,
    PRECISIONS,
    System,
    choose_systems,
    choose_systems_over_ranks,
    round_up,
    with_autocast,
)
from wavelet.tools.bench.tables import BenchProgress, about_columns, document, results_table
from wavelet.tools.bench.verdict import about_strategies, geometric_means, judge, judge_ranks, make_rows, sentences
from wavelet.tools.cli.options import FINE_TUNING, CommandError, RuleOption, choose_device, load_job, names_in, refusing
from wavelet.tools.report.machine import available_cores, threads_of_rank
from wavelet.tools.report.outputfile import JsonFile
from wavelet.tools.report.progress import measuring

_CALIBRATION_BATCHES = 10
_WARMUP_OF_A_RANK = 12


@dataclass(frozen=True)
class BenchSetting:
    """The benchmark settings that all jobs share.

    Args:
        systems: The systems to compare. It is empty if they are chosen per job, as when DDP's bucket size is tuned.
        seconds: The approximate duration of a timed run, or None if `steps` is given.
        steps: The number of timed batches per rank, or None if `seconds` is given.
        period: The longest synchronization period among the strategies, in updates, or 1 without strategies.
        rate: The bandwidth of each rank's simulated link, such as ``"500mbit"``, or None to use the loopback.
    """

    systems: Sequence[System]
    allocators: Sequence[str]
    seconds: float | None
    steps: int | None
    rounds: int
    waves: int
    ranks: int
    rate: str | None
    seed: int
    batch_size: int | None
    device: str | None
    period: int = 1


def bench_systems(jobs: Sequence[str], setting: BenchSetting, target: JsonFile | None, *, demo: bool) -> None:
    """Measure and print each job. ``target`` is the file of ``--json``, which is rewritten after each table."""
    plans = [_plan(job, setting) for job in dict.fromkeys(jobs)]
    threads = threads_of_rank(setting.ranks)
    systems = setting.systems or choose_systems_over_ranks(setting.ranks, threads, dict.fromkeys(PRECISIONS, 1))
    finished: list[Results] = []
    num_runs = len(setting.allocators) * setting.rounds * sum(len(_systems_of(plan, systems)) for plan in plans)
    network = Hosts(setting.ranks, rate=setting.rate) if setting.rate else contextlib.nullcontext()
    with network as hosts, measuring(f"{num_runs} runs", num_runs) as bar:
        for results in _compare(plans, setting, hosts, BenchProgress(bar, announce=demo)):
            finished.append(results)
            if target:  # before anything is printed, which can fail
                options = {**asdict(setting), "systems": [system.name for system in results.systems]}
                target.write({**bench_header(), "options": options, **document(finished)})
            with bar.aside():
                _show(results)
    if setting.ranks == 1:
        _conclude(finished)
    for results in finished:
        for failure in results.failures:
            if not failure.system.compile and not _fails_by_bf16(results, failure.system):
                raise RunFailed(f"{failure.system.name}: {failure.reason}", failure.details)


def _fails_by_bf16(results: Results, system: System) -> bool:
    """Whether a system has failed as the job does under autocast without Wavelet, such as by calling ``numpy()``."""
    return system.autocast and results.fastest(lambda other: other.kind == "plain" and other.autocast) is None


def _systems_of(plan: BenchPlan, systems: Sequence[System]) -> Sequence[System]:
    return with_autocast(systems) if plan.tries_bf16 else systems


def systems_on_device(
    against: str | None,
    waves: int,
    update: list[RuleOption] | None,
    compile: bool | None,
    device: str | None,
    *,
    demo: bool,
) -> list[System]:
    """Return the systems to compare on one device. The arguments are the command's options."""
    chosen = choose_device(device)
    others = names_in("--against", against or ("plain,ddp" if chosen == "cpu" else "plain"), ("plain", "ddp"))
    if chosen != "cpu" and "ddp" in others:
        raise CommandError(f"--device {device} has one GPU, and DDP needs one for each process: give --against plain")
    return choose_systems(
        against=others,
        waves=waves,
        updates=list(dict.fromkeys(rule.value for rule in update or (list(RuleOption)[:1] if demo else RuleOption))),
        threads=_thread_counts(),
        compile=not demo if compile is None else compile,
        extras=not demo,
    )


def _thread_counts() -> list[int]:
    """Return the thread counts to try for the plain loop: one, PyTorch's default, and all cores."""
    return sorted({1, torch.get_num_threads(), available_cores()})


def allocators_in(text: str | None, demo: bool) -> list[str]:
    """Parse ``--allocators``. The default is the standard allocator and, except in a demo, tcmalloc if installed."""
    if text is None:
        return [standard_allocator(), *(["tcmalloc"] if find_tcmalloc() and not demo else [])]
    names = names_in("--allocators", text, (standard_allocator(), "tcmalloc", "pool"))
    for name in names:
        with refusing(ValueError):
            environment(name)
    return names


def _plan(spec: str, setting: BenchSetting) -> BenchPlan:
    """Check that a job loads, and return a draft of its benchmark plan, which `_calibrated` completes."""
    job = load_job(spec, seed=setting.seed, batch_size=setting.batch_size, device=setting.device)
    device = choose_device(setting.device)
    multiple = setting.waves * setting.ranks * setting.period
    return BenchPlan(
        job=job.name,
        spec=spec,
        batches=round_up((setting.steps or _CALIBRATION_BATCHES) * setting.ranks, multiple),
        multiple=multiple,
        rounds=setting.rounds,
        warmup=warmup_batches(setting.waves)
        if setting.ranks == 1
        else round_up(_WARMUP_OF_A_RANK, setting.period) * setting.ranks,
        seed=setting.seed,
        batch_size=setting.batch_size,
        device=device,
        ranks=setting.ranks,
        rate=setting.rate,
        fine_tuning=FINE_TUNING.get(),
        tries_bf16=setting.ranks == 1 and is_bf16_fast(device) and is_in_float32(job),
    )


def _compare(
    plans: Sequence[BenchPlan], setting: BenchSetting, hosts: Sequence[Host] | None, progress: BenchProgress
) -> Iterator[Results]:
    """The results of each job under each allocator, as they come."""
    for draft in plans:
        plan, systems = _calibrated(draft, setting, hosts, progress)
        for allocator in setting.allocators:
            results = Results(plan, allocator, _systems_of(plan, systems))
            run_rounds(results, hosts, functools.partial(progress.running, results))
            yield results


def _calibrated(
    draft: BenchPlan, setting: BenchSetting, hosts: Sequence[Host] | None, progress: BenchProgress
) -> tuple[BenchPlan, Sequence[System]]:
    """Return the plan and the systems, after timing short runs if necessary.

    Every system gets the same number of batches, chosen to last `setting.seconds`. If `setting` lists no systems, the
    runs also find DDP's fastest bucket sizes.
    """
    if setting.steps and setting.systems:
        return draft, setting.systems
    alone = "plain" if setting.ranks == 1 else "ceiling"
    tried = [system for system in setting.systems if system.kind == alone and not system.compile]
    if not setting.systems:
        ddp = functools.partial(System, "ddp", threads_of_rank(setting.ranks), setting.ranks)
        tried = [ddp(precision=precision, bucket_mb=size) for precision in PRECISIONS for size in BUCKETS]
    plan, rates = calibrate(
        draft,
        tried,
        seconds=setting.seconds,
        allocator=setting.allocators[0],
        hosts=hosts,
        on_event=lambda event: progress.move(event, f"{draft.job}: how long is a step?"),
    )
    if setting.systems:
        return plan, setting.systems
    fastest_first = sorted(rates, key=lambda system: -rates[system])
    tuned = {
        precision: next((system.bucket_mb for system in fastest_first if system.precision == precision), None)
        for precision in PRECISIONS
    }
    return plan, choose_systems_over_ranks(setting.ranks, threads_of_rank(setting.ranks), tuned)


def _show(results: Results) -> None:
    """Print the table of one job under one allocator, and its verdict."""
    plan = results.plan
    over_ranks = plan.ranks > 1
    where = f", {plan.ranks} ranks, {plan.rate or 'loopback'}" if over_ranks else ""
    batches = f"{plan.batches // plan.ranks} batches" + " a rank" * over_ranks
    title = f"{plan.job} under {results.allocator}{where}: {batches}, {plan.rounds} round" + "s" * (plan.rounds > 1)
    show(results_table(title, make_rows(results), over_ranks=over_ranks))
    for failure in results.failures:
        print(f"{failure.system.name} {'does not compile' if failure.system.compile else 'fails'}: {failure.reason}")
    verdicts = judge_ranks(results) if over_ranks else [judge(results)]
    lines = about_columns(plan, apart=any(system.period for system in results.systems)) if over_ranks else []
    lines += [line for verdict in verdicts for line in sentences(verdict)]
    lines += about_strategies(results)
    if plan.tries_bf16:
        lines.append(BF16_CAVEAT)
    print(*lines, *([] if over_ranks else _about_losses(results)), sep="\n", end="\n\n")


def _about_losses(results: Results) -> list[str]:
    """Return lines that explain why the systems' losses differ despite equal samples and learning rates."""
    if not any(system.update == "neighbour" for system in results.systems):
        return []
    waves = max(system.waves for system in results.systems)
    return [
        "Losses are at equal samples and one learning rate, after a short run.",
        f"neighbour and DDP update with the mean of {waves} batches:",
        f"they learn as a plain loop with {waves} times the batch.",
    ]


def _conclude(finished: Sequence[Results]) -> None:
    """Print the geometric means over all jobs, and a hint if tcmalloc is missing."""
    for mean in geometric_means([judge(results) for results in finished]):
        if len(mean["jobs"]) > 1:
            over = f"{mean['over_ddp']:.2f} × DDP, geometric mean over {', '.join(mean['jobs'])}."
            print(f"Under {mean['allocator']}: Wavelet is {over}")
    if not find_tcmalloc():
        print("tcmalloc is not installed, so it was not compared. To install it:", INSTALL_TCMALLOC, sep="\n")
