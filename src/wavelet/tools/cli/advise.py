"""`wavelet advise`: times a job with the plain loop, the default and two waves, and recommends one of them."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from wavelet._utils.text.tables import Table, ratio, show, significant
from wavelet.tools.bench.paired.named_loops import LOOPS
from wavelet.tools.cli.options import (
    BatchSize,
    CommandError,
    Device,
    Force,
    JobName,
    Json,
    RuleOption,
    Seed,
    Threads,
    about,
    first_batches,
    given,
    json_file,
    load_job,
    set_threads,
)
from wavelet.tools.cli.ranks import is_first, num_ranks
from wavelet.tools.report.progress import measuring

if TYPE_CHECKING:
    from wavelet.jobs import Job
    from wavelet.tools.cli.advise_bf16 import FirstLosses
    from wavelet.waves.schedules import Schedule

NAMES = {"plain": "ordinary loop", 1: "one wave", 2: "two waves"}
"""The systems, as the JSON names them. The default has one wave."""
_BF16_NAMES = {"plain-bf16": "plain loop, bf16", "default-bf16": "default, bf16"}
_MEDIUM = "plain loop, medium"
"""The plain loop under ``torch.set_float32_matmul_precision("medium")``."""
_ROWS: dict[Any, str] = {"plain": "plain loop", 1: "default", 2: "two waves", _MEDIUM: _MEDIUM, **_BF16_NAMES}
WORTH_IT = 1.03
"""The smallest speedup that such a short comparison can tell from noise."""


def advise(
    context: typer.Context,
    job: JobName,
    *,
    seconds: Annotated[float, typer.Option(min=0.1, max=60, help="Seconds per system in each of three rounds.")] = 1.0,
    steps: Annotated[int, typer.Option(min=10, help="Under torchrun: steps that each system trains.")] = 50,
    tolerance: Annotated[
        float, typer.Option(help="Under torchrun: the share of the decrease in loss that may be given up for speed.")
    ] = 0.05,
    batch_size: BatchSize = None,
    seed: Seed = 0,
    threads: Threads = None,
    device: Device = None,
    json: Json = None,
    force: Force = False,
) -> None:
    """Measure whether Wavelet makes your job faster, and recommend its settings.

    The plain loop, the default and microbatches in two waves each train a copy of the job. If the default saves no
    work, the command gives the reason. Where nothing pays, batches up to eight times as large are tried too. Further
    tables show the speed under smaller memory budgets, and the largest stable learning rate of each update rule, which
    matters only for the asynchronous ones.

    On a processor with units for bfloat16, the plain loop and the default also train a float32 job under bf16 autocast.
    That changes the arithmetic, so the table then has each system's loss, and the advice on bf16 stands apart. With
    AVX-512 BF16, the plain loop also runs with the matmul precision "medium", which does not round there.

    Under torchrun the command measures the link's bandwidth and latency. It then trains from the same weights with no
    exchange, the default, bf16 gradients, predicted, neighbour, LocalSGD and DreamDDP. The period of the last two is
    the number of steps that fit into one all-reduce, but at least 2 and at most a third of the timed steps.

    A system's cost is the share of the default's decrease in loss that it lacks. If the loss falls from 4.0 to 2.0
    under the default and to 2.1 under LocalSGD, the cost is 5%. The loss is that of the validation data, or else of the
    next eight training batches. Among the systems within the tolerance, the command recommends the first that is within
    10% of the fastest. The model must not be wrapped in DDP or FSDP, and the asynchronous rules need memory for their
    waves.
    """
    if unused := given(context, *(("seconds",) if num_ranks() > 1 else ("steps", "tolerance"))):
        raise CommandError(
            f"{unused[0]} has no effect {'under' if num_ranks() > 1 else 'without'} torchrun: leave it out"
        )
    if not 0 <= tolerance <= 1:
        raise CommandError(f"--tolerance {tolerance:g} makes no sense: give a share from 0 to 1, such as 0.05")
    target = json_file(json if is_first() else None, force)
    set_threads(threads)
    if num_ranks() > 1:
        from wavelet.tools.cli.advise_ranks import advise_ranks

        fields = advise_ranks(lambda: load_job(job, seed=seed, batch_size=batch_size, device=device), steps, tolerance)
        if target:
            target.write({"command": "advise", **fields})
        return
    loaded = load_job(job, seed=seed, batch_size=batch_size, device=device)
    from wavelet.tools.cli.tradeoff import measure_tradeoff, tradeoff_table

    rates, schedules, losses, bf16_advice = _compare(loaded, seconds)
    use, gain, sentence = judge(rates, schedules)
    pays_from: int | None = loaded.samples_per_batch
    if use == "plain":

        def load(size: int) -> Job:
            return load_job(job, seed=seed, batch_size=size, device=device)

        pays_from, more = _try_larger_batches(loaded, seconds, load)
        sentence += more
    if _MEDIUM in rates:
        sentence += judge_medium(rates[_MEDIUM] / rates["plain"], gain)
    stable_rates, title = _largest_rates(loaded)
    tradeoff = measure_tradeoff(loaded, first_batches(loaded, 1)[0])
    if target:
        ran = {system: str(schedule) for system, schedule in schedules.items()}
        names = _ROWS | NAMES
        systems = [
            {
                "system": names[system],
                "samples_per_second": rate,
                "schedule": ran.get(system),
                "loss": losses.get(system),
            }
            for system, rate in rates.items()
        ]
        advice = {"systems": systems, "advice": sentence, "use": str(use), "gain": gain, "pays_from": pays_from}
        advice["bf16_advice"] = bf16_advice
        advice["learning_rates"] = {"of": title, "largest": stable_rates}
        advice["budgets"] = [trial.to_json() for trial in tradeoff]
        target.write({"command": "advise", **about(loaded, seed), **advice})
    show(_speed_table(loaded.name, rates, schedules, losses))
    if losses:
        print("loss: the mean of the first steps. The rows differ in the masks of any dropout.")
    print(sentence)
    if bf16_advice:
        print(bf16_advice)
    show(tradeoff_table(tradeoff))
    table = Table(title, ("update rule", "two waves", "three"), numbers=("two waves", "three"))
    for rule, largest in stable_rates.items():
        table.row(rule, *(significant(rate, 2) for rate in largest))
    show(table)
    print(
        "This table matters only if you choose an optional asynchronous rule with --update. Those rules use older "
        "weights, so they may need a lower learning rate. The default, synchronous, keeps the plain loop's."
    )


class _Comparison(NamedTuple):
    """The results by system. There are losses only if some systems ran in bf16."""

    rates: dict[Any, float]
    schedules: dict[Any, Schedule]
    losses: dict[Any, float]
    bf16_advice: str | None


def _compare(job: Job, seconds: float) -> _Comparison:
    """Measure the systems in `NAMES`, and beside them those in bf16 where that may be faster."""
    from wavelet.tools.bench.bf16 import is_bf16_fast, is_in_float32
    from wavelet.tools.bench.matmul_precision import medium_keeps_float32
    from wavelet.tools.cli.advise_bf16 import FirstLosses, judge_bf16, why_not_bf16

    if not (is_bf16_fast(next(job.model.parameters()).device.type) and is_in_float32(job)):
        return _Comparison(*_measure(job, seconds), {}, None)
    in_float32 = [system for system in _ROWS if system in NAMES or (system == _MEDIUM and medium_keeps_float32(job))]
    if reason := why_not_bf16(job):
        return _Comparison(*_measure(job, seconds, in_float32), {}, reason)
    noted = FirstLosses()
    rates, schedules = _measure(job, seconds, [*in_float32, *_BF16_NAMES], noted)
    best_float32 = max(judge(rates, schedules)[1], rates.get(_MEDIUM, 0) / rates["plain"])
    gains = rates["plain-bf16"] / rates["plain"], rates["default-bf16"] / rates["plain"]
    advice = judge_bf16(gains, noted.means(), schedules["default-bf16"], best_float32=best_float32, worth_it=WORTH_IT)
    return _Comparison(rates, schedules, noted.means(), advice)


def _speed_table(
    title: str, rates: dict[Any, float], schedules: dict[Any, Schedule], losses: dict[Any, float]
) -> Table:
    numbers = ("samples/s", "× plain", *(["loss"] if losses else []))
    table = Table(title, ("", *numbers, "schedule"), numbers=numbers)
    for system, rate in rates.items():
        loss = [significant(losses[system])] if losses else []
        schedule = str(schedules.get(system, "whole batches")).partition(":")[0]
        table.row(_ROWS[system], significant(rate), ratio(rate / rates["plain"]), *loss, schedule)
    return table


def _largest_rates(job: Job) -> tuple[dict[str, list[float]], str]:
    """Return each update rule's largest stable learning rates with two and three waves, and the table's title.

    Absolute rates can be estimated only for SGD. Other optimizers rescale the curvature, so their rates are given as
    fractions of the plain loop's largest stable rate.
    """
    import torch

    from wavelet.engine.measure import rate_times_curvature
    from wavelet.optimizers.stability import largest_stable

    group = job.optimizer.param_groups[0]
    momentum = group.get("momentum", group.get("betas", (0.0,))[0])

    def largest(rule: str, waves: int) -> float:
        more = {"dampening": group.get("dampening", 0.0), "nesterov": group.get("nesterov", False)}
        return largest_stable(rule, waves, momentum=momentum, **more)

    unit, title = 1 / largest("synchronous", 1), "Stable learning rate, relative to the plain loop"
    if isinstance(job.optimizer, torch.optim.SGD):
        (batch,) = first_batches(job, 1)
        with measuring("the curvature of the loss"):
            steepness = rate_times_curvature(job.model, job.optimizer, job.loss, batch, job.autocast)
        if steepness > 0:
            unit, title = group["lr"] / steepness, "Stable learning rate, estimated from the first step's curvature"
    return {rule.value: [unit * largest(rule.value, waves) for waves in (2, 3)] for rule in RuleOption}, title


def judge(rates: dict[Any, float], schedules: dict[Any, Schedule]) -> tuple[Any, float, str]:
    """Return the recommended system's key in `NAMES`, its speedup over the plain loop, and the advice in words.

    Args:
        rates: The samples per second of the plain loop (key ``"plain"``), the default (key 1) and two waves (key 2).
        schedules: The schedule that each engine ran. A request for microbatches may have got only one wave.
    """
    one, two = rates[1] / rates["plain"], rates[2] / rates["plain"]
    if schedules[2].waves > 1 and two >= WORTH_IT * max(one, 1.0):
        speeds = f"they train at {two:.2f} × the speed of the plain loop, and the default at {one:.2f} ×"
        return 2, two, f"Use two waves, with microbatches='auto': {speeds}."
    if not schedules[1].is_optimized:
        reason = schedules[1].reason or "the model has nothing to skip or to compute faster"
        advice = "The differences in speed do not come from the schedule; keep the plain loop."
        return "plain", 1.0, f"The default saves no work here: {reason}. {advice}"
    ran = f"it trains at {one:.2f} × the speed of the plain loop, with {schedules[1]}"
    if one < WORTH_IT:
        return "plain", 1.0, f"The default does not pay here: {ran}; keep the plain loop."
    return 1, one, f"Use the default: {ran}."


def judge_medium(medium: float, advised: float) -> str:
    """Return a sentence on the matmul precision, if it gains. Both speeds are relative to the plain loop."""
    if medium < WORTH_IT:
        return ""
    finding = f' torch.set_float32_matmul_precision("medium") alone gives {medium:.2f} ×, and does not round here'
    if advised >= WORTH_IT * medium:
        return f"{finding}. Wavelet has {advised / medium:.2f} × that speed."
    return f"{finding}. Wavelet is no faster than that, so the plain loop with that line will do."


def _measure(
    job: Job, seconds: float, systems: Sequence[Any] = tuple(NAMES), losses: FirstLosses | None = None
) -> tuple[dict[Any, float], dict[Any, Schedule]]:
    """Return each system's samples per second, and the schedule of each engine's last batch."""
    from wavelet.engine.autotune import ROUNDS, compare

    done = itertools.count(1)
    schedules: dict[Any, Schedule] = {}
    factories = {system: make for system, make in _systems(job, schedules).items() if system in systems}
    if losses is not None:
        factories = {system: losses.noting(system, make) for system, make in factories.items()}
    with measuring(f"{job.name}, {job.samples_per_batch} samples a batch", ROUNDS * len(factories)) as bar:
        batches = first_batches(job, 16)
        rates = compare(factories, job.model, job.optimizer, batches, seconds, lambda: bar.update(next(done)))
    return {system: rate * job.samples_per_batch for system, rate in rates.items()}, schedules


def _try_larger_batches(job: Job, seconds: float, load: Callable[[int], Job]) -> tuple[int | None, str]:
    """Try larger batches. Return the first size at which the default pays, or None, and a sentence for the advice.

    The default has a fixed cost for each operator, whose share shrinks as the batch grows.
    """
    tried = 0
    for size in (2 * job.samples_per_batch, 4 * job.samples_per_batch, 8 * job.samples_per_batch):
        try:
            rates, schedules = _measure(load(size), seconds, ("plain", 1))
        except CommandError:
            break
        tried, gain = size, rates[1] / rates["plain"]
        if gain >= WORTH_IT and schedules[1].is_optimized:
            return size, f" With batches of {size} samples the default pays: {gain:.2f} × the plain loop's speed."
    return None, f" Nor does the default pay with batches of {tried} samples." if tried else ""


def _systems(job: Job, schedules: dict[Any, Schedule]) -> dict[Any, Any]:
    """Return a factory for each system's loop. An engine stores its last schedule in `schedules` when it ends."""

    from wavelet.jobs.loops import PlainLoop, WavesLoop
    from wavelet.tools.bench.bf16 import in_bf16
    from wavelet.tools.bench.matmul_precision import medium_precision

    def on(system: Any, model: Any, optimizer: Any) -> Job:
        copied = dataclasses.replace(job, model=model, optimizer=optimizer, scheduler=None)
        return in_bf16(copied) if system in _BF16_NAMES else copied

    def plain(system: Any, model: Any, optimizer: Any) -> PlainLoop:
        return PlainLoop(on(system, model, optimizer))

    @contextmanager
    def medium(model: Any, optimizer: Any) -> Iterator[PlainLoop]:
        with medium_precision():
            yield plain(_MEDIUM, model, optimizer)

    @contextmanager
    def engine(system: Any, model: Any, optimizer: Any, **options: Any) -> Iterator[WavesLoop]:
        with WavesLoop(on(system, model, optimizer), **options) as loop:
            yield loop
            schedules[system] = loop.engine.schedule

    return {
        "plain": partial(plain, "plain"),
        1: partial(engine, 1),
        2: partial(engine, 2, **LOOPS["two-waves"].options),
        _MEDIUM: medium,
        "plain-bf16": partial(plain, "plain-bf16"),
        "default-bf16": partial(engine, "default-bf16"),
    }
