"""Runs one rank of a benchmarked system in a worker process, and defines the baseline loops with local steps.

The worker sends ``first_step``, pauses at ``ready`` after the warm-up, and sends ``progress`` during the timed batches.
"""

import itertools
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet import exchange
from wavelet.devices.allocator import install_from_environment
from wavelet.jobs import Job, set_seeds
from wavelet.jobs.loops import Loop, PlainLoop, ReadLoss, WavesLoop, drive
from wavelet.jobs.position import LoaderPosition
from wavelet.tools.bench.bf16 import in_bf16
from wavelet.tools.bench.ddp import DdpLoop, wrap_in_ddp
from wavelet.tools.bench.hosts import link_sent_bytes
from wavelet.tools.bench.launch import pause, send
from wavelet.tools.bench.systems import System
from wavelet.tools.bench.worker import WorkerTask, process_group, set_up_process
from wavelet.tools.report.machine import busy_seconds, peak_resident_bytes

NUM_SEEDS = 2**32
"""Seeds wrap around at NumPy's limit."""

_SECONDS_BETWEEN_REPORTS = 0.25
_NUM_FINAL_LOSSES = 10


@dataclass(frozen=True)
class Spec(WorkerTask):
    """One timed run of one rank.

    Args:
        warmup: The number of batches that this process runs before the clock starts.
        steps: The number of timed batches of this process.
        rendezvous: The path of a file that does not exist yet, through which the processes find each other.
        cores: The cores that this process may use; None for all.
        link: The network interface whose sent bytes are counted; None to compute the bytes instead.
        system: What to time. Its ``kind`` selects the loop, such as ``"plain"``, ``"ddp"``, or ``"waves"`` for Wavelet,
            and its other fields give the processes, the threads and the loop's settings.
    """

    system: System
    warmup: int
    steps: int
    rank: int = 0
    rendezvous: str = ""
    cores: tuple[int, ...] | None = None
    link: str | None = None


def run_system(spec: Spec) -> dict[str, Any]:
    """Time the training, or the bare all-reduce, that `spec` describes.

    Returns:
        ``start`` and ``end`` of the timed part in seconds of a clock that all processes share, its ``samples``,
        ``busy_seconds`` of the cores, ``sent_bytes``, ``peak_resident_bytes`` before the evaluation, ``training_loss``
        (mean of the last ten batches), ``validation_loss`` and ``validation_accuracy`` (None where there is none).
    """
    install_from_environment()  # before any tensor: what is there already stays with the system's allocator
    if spec.cores and hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, spec.cores)
    set_up_process(spec.device, spec.system.threads)
    born = time.monotonic()
    with process_group(spec.rendezvous, spec.rank, spec.system.processes):
        return _measure(spec, born)


def _measure(spec: Spec, born: float) -> dict[str, Any]:
    """Return the result of `run_system`.

    This is a function of its own so that DDP is freed before the process group. As the group's last owner, DDP would
    wait for gloo's threads while it holds the GIL, and one of those threads may be waiting for the GIL.
    """
    losses, on_loss = last_losses()
    job, loop = _build(spec)
    exchanges_alone = spec.system.kind == "all-reduce"
    source: Iterator[Any] = itertools.repeat(None) if exchanges_alone else LoaderPosition(job.loader)
    cores = spec.cores or range(os.cpu_count() or 1)
    with loop:
        drive(loop, source, 1)
        send("first_step", seconds=time.monotonic() - born)
        drive(loop, source, spec.warmup - 1)
        pause("ready")
        sent_before, busy_before = link_sent_bytes(spec.link) if spec.link else 0, busy_seconds(cores)
        start = time.monotonic()
        steps = drive(loop, source, spec.steps, behind=2 * spec.system.waves, on_loss=on_loss)
        end = time.monotonic()
        busy = busy_seconds(cores) - busy_before
        sent = link_sent_bytes(spec.link) - sent_before if spec.link else steps * _sent_by_ring(job, spec.system)
    peak = peak_resident_bytes()
    return {
        "start": start,
        "end": end,
        "samples": steps * job.samples_per_batch,
        "busy_seconds": busy,
        "sent_bytes": sent,
        "peak_resident_bytes": peak,
        "training_loss": None if exchanges_alone else sum(losses) / len(losses),
        **spec.validation(job),
    }


def last_losses() -> tuple[deque[float], Callable[[int, float], None]]:
    """Return a queue of the last ten losses, and a callback that fills it and periodically sends ``progress``."""
    losses: deque[float] = deque(maxlen=_NUM_FINAL_LOSSES)
    reported = time.monotonic()

    def on_loss(done: int, loss: float) -> None:
        nonlocal reported
        losses.append(loss)
        if time.monotonic() - reported >= _SECONDS_BETWEEN_REPORTS:
            reported = time.monotonic()
            send("progress", done=done, loss=loss)

    return losses, on_loss


def _build(spec: Spec) -> tuple[Job, Loop]:
    """Load the job, and build the loop to time."""
    system = spec.system
    job = in_bf16(spec.load_job()) if system.autocast else spec.load_job()
    if system.processes > 1:  # ranks that draw alike would train on neighbouring samples and drop the same activations
        set_seeds((spec.seed + spec.rank) % NUM_SEEDS)
    if system.kind == "ddp":
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

        hook = bf16_compress_hook if system.precision == "bf16" else None
        return job, DdpLoop(job, "bucket views", bucket_mb=system.bucket_mb, hook=hook, accumulate=system.accumulate)
    if system.kind in ("post-local", "accelerate"):
        return job, (PostLocalLoop if system.kind == "post-local" else AccelerateLoop)(job, system.period)
    if system.kind == "all-reduce":
        dtype = torch.bfloat16 if system.precision == "bf16" else torch.float32
        return job, AllReduceLoop(job, torch.zeros(num_gradients(job), dtype=dtype))
    if system.kind != "waves":
        return job, PlainLoop(job, compile=system.compile)
    options: dict[str, Any] = {"waves": system.waves, "update": system.update, "accumulate": system.accumulate}
    if system.precision == "bf16":
        options["exchange"] = exchange.AllReduce(compress="bf16")
    if system.strategy is not None:
        options["exchange"] = exchange.choice_of(system.strategy)()
    return job, WavesLoop(job, compile=system.compile, **options)


def _sent_by_ring(job: Job, system: System) -> float:
    """Return the bytes that a rank sends per batch. A ring all-reduce on n ranks sends 2(n - 1)/n of the data."""
    itemsize = 2 if system.precision == "bf16" else 4
    return 2 * (1 - 1 / system.processes) * itemsize * num_gradients(job) * system.exchanges


class PostLocalLoop(PlainLoop):
    """PyTorch's post-local SGD, with local steps from the start. On exit, the ranks average their weights."""

    def __init__(self, job: Job, period: int) -> None:
        from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
        from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
        from torch.distributed.optim import PostLocalSGDOptimizer

        model = wrap_in_ddp(job.model, "bucket views")
        state = PostLocalSGDState(None, None, start_localSGD_iter=0, post_local_gradient_allreduce=False)
        model.register_comm_hook(state, post_localSGD_hook)
        # Torch averages at the first step after the warm-up. This makes that a period's last step, as in other systems.
        averager = PeriodicModelAverager(period=period, warmup_steps=period - 1)
        super().__init__(replace(job, optimizer=PostLocalSGDOptimizer(job.optimizer, averager)), model=model)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            for parameter in self._job.model.parameters():
                dist.all_reduce(parameter.data)
                parameter.data /= dist.get_world_size()


class AccelerateLoop(PlainLoop):
    """The ordinary loop under Accelerate's LocalSGD, which averages the weights after each ``period`` steps."""

    def __init__(self, job: Job, period: int) -> None:
        from accelerate import Accelerator
        from accelerate.local_sgd import LocalSGD

        # Accelerate detects several ranks by these variables, and not by the existing process group.
        ours = {"RANK": dist.get_rank(), "WORLD_SIZE": dist.get_world_size(), "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
        os.environ.update({name: str(value) for name, value in ours.items()}, MASTER_ADDR="localhost")
        accelerator = Accelerator(cpu=True)
        model = accelerator.prepare(job.model)
        super().__init__(job, model=model)
        self._averaging: Any = LocalSGD(accelerator, model, local_sgd_steps=period)
        if not self._averaging.enabled:
            raise RuntimeError("Accelerate sees one rank only, and would average nothing")

    def step(self, batch: Any) -> ReadLoss:
        loss = super().step(batch)
        self._averaging.step()
        return loss

    def __enter__(self) -> AccelerateLoop:
        self._averaging.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:  # exiting averages once more, which is impossible after a failure has ended ranks
            self._averaging.__exit__(kind, error, trace)


class AllReduceLoop(PlainLoop):
    """A loop that does not train, but all-reduces a tensor of the gradient's size once per batch."""

    def __init__(self, job: Job, gradients: Tensor) -> None:
        super().__init__(job)
        self._gradients = gradients

    def step(self, batch: Any) -> ReadLoss:
        dist.all_reduce(self._gradients)
        return lambda: 0.0


def num_gradients(job: Job) -> int:
    """Return the number of elements that the job trains."""
    return sum(parameter.numel() for parameter in job.model.parameters() if parameter.requires_grad)
