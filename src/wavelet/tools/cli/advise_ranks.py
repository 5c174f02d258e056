"""`wavelet advise` under torchrun: measures the link, tries rules and strategies on the job, and recommends one."""

import gc
import itertools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from statistics import fmean, median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from wavelet._utils.text.tables import Table, ratio, show, significant
from wavelet.devices import move
from wavelet.exchange import Alone, ExchangeError
from wavelet.jobs import Job
from wavelet.jobs.loops import WavesLoop
from wavelet.jobs.position import LoaderPosition
from wavelet.planning.simulation.cluster import Cluster, Link, sent_bytes
from wavelet.tools.bench.scripts import gather
from wavelet.tools.cli.options import CommandError, about
from wavelet.tools.cli.ranks import all_began_alike, noted, seed_rank
from wavelet.tools.report.meters import seconds_of
from wavelet.tools.report.simulation import rate_text

WARM_UP = 4
"""The number of untimed steps. An asynchronous rule returns from its first steps before anything has been sent."""
MIN_PERIODS = 3
MIN_GAIN = 1.1
"""The speedup that a candidate needs over one that changes the training less. A short run cannot resolve less."""
_EVALUATION_BATCHES = 8
_MIN_BYTES, _MAX_BYTES = 2**16, 2**25
_REPEATS = 3


@dataclass(frozen=True)
class CandidateRun:
    """A short run of one candidate from the job's initial weights. It is the same on all ranks.

    Args:
        system: The candidate's name in the table.
        seconds: The time per step on the slowest rank.
        loss: The loss after the run, averaged over the ranks.
        failure: The error message if the job cannot train with these options.
    """

    system: str
    options: dict[str, Any]
    seconds: float = math.nan
    loss: float = math.nan
    failure: str | None = None

    def cost(self, default: CandidateRun, initial_loss: float) -> float:
        """Return the share of the default's decrease in loss that this run lacks; NaN if there was no decrease."""
        return (self.loss - default.loss) / (initial_loss - default.loss) if default.loss < initial_loss else math.nan


def advise_ranks(load: Callable[[], Job], steps: int, tolerance: float) -> dict[str, Any]:
    """Print the advice, and return its JSON fields.

    Args:
        load: A function that builds the job anew, so that each candidate starts from the same weights.
        steps: The number of batches that each candidate trains on each rank.
        tolerance: The fraction of the default's decrease in loss that a faster candidate may give up.

    Raises:
        CommandError: DDP or FSDP wraps the model, or all ranks have the same first batch.
    """
    job = load()
    parameters = list(job.model.parameters())
    is_wrapped = any(isinstance(module, DistributedDataParallel) for module in job.model.modules())
    if is_wrapped or any(hasattr(parameter, "device_mesh") for parameter in parameters):
        raise CommandError("DDP and FSDP synchronize the ranks themselves: give a job whose model is not wrapped")
    fields, size = about(job, job.seed), sum(parameter.nbytes for parameter in parameters if parameter.requires_grad)
    seed_rank(job.seed)
    source = noted(LoaderPosition(job.loader))
    batches = list(itertools.islice(source, steps))
    later = list(itertools.islice(source, _EVALUATION_BATCHES)) if job.validation is None else None
    cluster = measure_cluster(parameters[0].device)
    if all_began_alike():
        raise CommandError(
            "all ranks have the same first batch, which hides the cost in loss: use a DistributedSampler"
        )
    link, transfer = cluster.inter, cluster.all_reduce_seconds(size)
    print(
        f"{cluster.num_ranks} ranks, {rate_text(link.bytes_per_second)}, latency {link.latency * 1e3:.2f} ms: an "
        f"all-reduce of all {size / 1e6:.1f} MB of gradients takes {significant(transfer * 1e3, 3)} ms.",
        flush=True,
    )
    initial_loss = _loss(job, later)
    del job, parameters

    def run(system: str, options: dict[str, Any], period: int) -> CandidateRun:
        print(f"Training {steps} steps: {system}", flush=True)
        gc.collect()
        return run_candidate(load(), CandidateRun(system, options), batches, later, period)

    alone = run("no exchange", {"exchange": Alone()}, 1)
    if alone.failure:
        raise CommandError(alone.failure)
    needed = max(2, math.ceil(transfer / alone.seconds))
    period = min(needed, (steps - WARM_UP) // MIN_PERIODS)
    results = [run(system, options, period) for system, options in candidates(period).items()]
    default, (chosen, sentence) = results[0], recommend(results, initial_loss, tolerance)
    if needed > period:
        sentence += (
            f" Hiding the whole transfer needs a period of {needed}: try --steps {WARM_UP + MIN_PERIODS * needed}."
        )
    if chosen is not default and default.seconds - chosen.seconds > 3 * transfer:
        sentence += " The link does not explain this gain; it may come from uneven ranks or a busy machine."
    title = f"{'Training' if later else 'Validation'} loss after {steps} steps, from {significant(initial_loss)}"
    show(_table(title, results, alone, initial_loss))
    print(
        *(f"{result.system} cannot run: {result.failure}" for result in results if result.failure), sentence, sep="\n"
    )
    samples = sum(gather(fields["samples_per_batch"]))
    return fields | {
        "ranks": cluster.num_ranks,
        "steps": steps,
        "link": asdict(link) | {"cpu_seconds_per_byte": cluster.cpu_seconds_per_byte},
        "initial_loss": initial_loss,
        "compute_seconds": alone.seconds,
        "systems": [
            asdict(result)
            | {"samples_per_second": samples / result.seconds, "cost": result.cost(default, initial_loss)}
            for result in results
        ],
        "use": chosen.system,
        "gain": default.seconds / chosen.seconds,
        "advice": sentence,
    }


def candidates(period: int) -> dict[str, dict[str, Any]]:
    """Return the engine's arguments for each system, ordered by how much it changes the training."""
    strategies = (f"{name}(period={period})" for name in ("LocalSGD", "DreamDDP"))
    return {
        "default": {},
        "bf16 gradients": {"exchange": "AllReduce(compress='bf16')"},
        **{rule: {"update": rule, "microbatches": "auto"} for rule in ("predicted", "neighbour")},
        **{text: {"exchange": text} for text in strategies},
    }


def run_candidate(
    job: Job, candidate: CandidateRun, batches: Sequence[Any], later: Sequence[Any] | None, period: int
) -> CandidateRun:
    """Train on all batches, and time the last whole periods. Then evaluate on ``later``, or on validation data."""
    seed_rank(job.seed)
    timed, ends, failure = (len(batches) - WARM_UP) // period * period, [], None
    dist.barrier()
    try:
        with WavesLoop(job, **candidate.options) as loop:
            for batch in batches:
                loop.step(move(batch, None, copy=True))()  # reading the loss waits for a GPU's forward
                ends.append(time.perf_counter())
    except (ValueError, ExchangeError) as error:
        if not candidate.options:
            raise
        failure = str(error)
    if failure := next(filter(None, gather(failure)), None):
        return replace(candidate, failure=failure)
    return replace(candidate, seconds=max(gather((ends[-1] - ends[-1 - timed]) / timed)), loss=_loss(job, later))


def recommend(results: Sequence[CandidateRun], initial_loss: float, tolerance: float) -> tuple[CandidateRun, str]:
    """Choose the first run that is about as fast as any within the tolerance. The default comes first."""
    default = results[0]
    if not default.loss < initial_loss:
        return default, "Keep the default: its loss did not fall, so the others' cost is unknown. Try more --steps."

    def describe(run: CandidateRun) -> str:
        return (
            f"{default.seconds / run.seconds:.2f} × the default's speed, with a loss of {significant(run.loss)} "
            f"against {significant(default.loss)} (cost {run.cost(default, initial_loss):+.1%})"
        )

    allowed = [run for run in results if run.cost(default, initial_loss) <= tolerance]
    chosen = next(run for run in allowed if run.seconds <= MIN_GAIN * min(other.seconds for other in allowed))
    if chosen is default:
        sentence = f"Keep the default: nothing is clearly faster at a cost of at most {tolerance * 100:g}%."
    else:
        arguments = ", ".join(f"{name}={value!r}" for name, value in chosen.options.items())
        sentence = f"Use {arguments}: {describe(chosen)}."
    fastest = min((run for run in results if math.isfinite(run.loss)), key=lambda run: run.seconds)
    if MIN_GAIN * fastest.seconds < chosen.seconds:
        sentence += f" Beyond --tolerance, {fastest.system} has {describe(fastest)}."
    return chosen, f"{sentence} The cost is the share of the default's decrease in loss that is lost in this short run."


def _loss(job: Job, later: Sequence[Any] | None) -> float:
    return fmean(gather((replace(job, validation=move(later, None, copy=True)) if later else job).evaluate().loss))


def _table(title: str, results: Sequence[CandidateRun], alone: CandidateRun, initial_loss: float) -> Table:
    def speed(candidate: CandidateRun) -> tuple[str, str, str]:
        return candidate.system, significant(candidate.seconds * 1e3), ratio(results[0].seconds / candidate.seconds)

    columns = ("", "ms/step", "× default", "loss", "cost")
    table = Table(title, columns, numbers=columns[1:])
    for candidate in (run for run in results if not run.failure):
        cost = candidate.cost(results[0], initial_loss)
        table.row(*speed(candidate), significant(candidate.loss), f"{cost:+.1%}" if math.isfinite(cost) else "–")
    table.section()
    table.row(*speed(alone), "–", "–")
    return table


def measure_cluster(device: torch.device | str = "cpu", seconds: float = 0.25) -> Cluster:
    """Measure the link between two or more ranks, and model them as a ring. All ranks get the same result.

    Messages grow until one takes ``seconds``, so that a slow link is not kept busy for long.
    """
    num_ranks = dist.get_world_size()

    def agreed(measure: Callable[[Tensor], float], size: int, repeats: int) -> float:
        message = torch.zeros(size // 4, device=device)
        value = torch.tensor(median(measure(message) for _ in range(repeats)), device=device)
        dist.all_reduce(value, dist.ReduceOp.MAX)
        return value.item()

    empty, size = agreed(_all_reduce_seconds, 4 * num_ranks, 15), _MIN_BYTES
    while size < _MAX_BYTES and agreed(_all_reduce_seconds, size, 1) < seconds:
        size *= 2
    full, sent = agreed(_all_reduce_seconds, size, _REPEATS), sent_bytes(num_ranks, size)
    lost = agreed(_lost_seconds, size, _REPEATS) if torch.device(device).type == "cpu" else 0.0
    link = Link(sent / max(full - empty, full / 2), empty / (2 * (num_ranks - 1)))
    return Cluster(num_ranks, link, cpu_seconds_per_byte=min(lost, full) / sent)


def _all_reduce_seconds(message: Tensor) -> float:
    start = time.perf_counter()
    dist.all_reduce(message)
    message[0].item()  # waits for a GPU
    return time.perf_counter() - start


def _lost_seconds(message: Tensor) -> float:
    """Return how much longer matrix products take while the message travels."""
    matrix = torch.ones(256, 256)

    def product() -> float:
        return seconds_of(lambda: matrix.mm(matrix))

    alone = median(product() for _ in range(50))
    work, lost = dist.all_reduce(message, async_op=True), 0.0
    while not work.is_completed():
        lost += product() - alone
    work.wait()
    return max(0.0, lost)
