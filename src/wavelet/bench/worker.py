"""The process that runs one system once, or one rank of it: a spec on standard input, events and the result on output.

Each line is a JSON object. The worker writes ``first_step`` and ``ready``, waits for a line, trains while it writes
``progress``, and ends with ``result`` or ``failed``.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from wavelet.bench.hosts import link_sent_bytes
from wavelet.bench.loops import Loop, PlainLoop, ReadLoss, WavesLoop, drive
from wavelet.bench.systems import System
from wavelet.jobs.position import LoaderPosition

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn.parallel import DistributedDataParallel

    from wavelet.jobs import Job

NUM_SEEDS = 2**32
"""Seeds go round at NumPy's limit."""

_SECONDS_BETWEEN_REPORTS = 0.25
_NUM_FINAL_LOSSES = 10


@dataclass(frozen=True)
class Spec:
    """What one worker does.

    Args:
        job: a built-in job or a job file.
        warmup: batches of this process before the clock starts.
        steps: batches of this process that are timed.
        rank: among the processes of its system.
        rendezvous: a file that does not exist yet, where the processes meet.
        device: where the model trains.
        cores: those that this process may use; None: all.
        link: the interface whose bytes are counted; None: they are computed.
        evaluate: measure the validation loss at the end.
        fine_tuning: the fields of `FineTuning`, for a pretrained model.
    """

    job: str
    system: System
    seed: int
    batch_size: int | None
    warmup: int
    steps: int
    rank: int = 0
    rendezvous: str = ""
    device: str = "cpu"
    cores: tuple[int, ...] | None = None
    link: str | None = None
    evaluate: bool = True
    fine_tuning: dict[str, Any] | None = None

    def to_json(self) -> str:
        """One line."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, line: str) -> Spec:
        """The spec that `to_json` wrote."""
        fields = json.loads(line)
        cores = None if fields["cores"] is None else tuple(fields["cores"])
        return cls(**{**fields, "system": System(**fields["system"]), "cores": cores})


def main() -> None:
    """Run the spec on standard input."""
    serve(lambda line, send: run(Spec.from_json(line), send))


def serve(work: Callable[[str, Any], dict[str, Any]]) -> None:
    """Give `work` the line on standard input and a function that sends events; send what it returns or raises."""
    # What the job prints must not mix with the events, so standard output becomes standard error.
    events = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)

    def send(event: str, **fields: Any) -> None:
        print(json.dumps({"event": event, **fields}), file=events, flush=True)

    try:
        send("result", **work(sys.stdin.readline(), send))
    except (KeyboardInterrupt, BrokenPipeError):
        os._exit(130)
    except Exception as error:
        send("failed", reason=reason(error), traceback=traceback.format_exc())
        os._exit(1)  # threads of a broken process group may not end


def run(spec: Spec, send: Any) -> dict[str, Any]:
    """Train, or exchange alone, as `spec` says.

    Returns:
        ``start`` and ``end`` of the timed part in seconds of a clock that all processes share, its ``samples``,
        ``busy_seconds`` of the cores, ``sent_bytes``, ``peak_resident_bytes`` before the evaluation, ``training_loss``
        (mean of the last ten batches), ``validation_loss`` and ``validation_accuracy`` (None where there is none).
    """
    import torch

    from wavelet.devices.allocator import install_from_environment

    install_from_environment()  # before any tensor: what is there already stays with the system's allocator
    if spec.cores and hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, spec.cores)
    torch.set_flush_denormal(True)
    torch.set_num_threads(spec.system.threads)
    if spec.device != "cpu":
        torch.cuda.set_device(spec.device)
    born = time.monotonic()
    alone = spec.system.processes == 1
    with contextlib.nullcontext() if alone else process_group(spec.rendezvous, spec.rank, spec.system.processes):
        return _measure(spec, send, born)


def _measure(spec: Spec, send: Any, born: float) -> dict[str, Any]:
    """What `run` gives. DDP ends here, before the process group: as its last owner it would wait for gloo's threads
    with the interpreter's lock in hand, and one of them may be waiting for the lock."""
    from wavelet.report.machine import busy_seconds, peak_resident_bytes

    losses, on_loss = last_losses(send)
    job, loop = _build(spec)
    exchanges_alone = spec.system.kind == "all-reduce"
    source: Iterator[Any] = itertools.repeat(None) if exchanges_alone else LoaderPosition(job.loader)
    cores = spec.cores or range(os.cpu_count() or 1)
    with loop:
        drive(loop, source, 1)
        send("first_step", seconds=time.monotonic() - born)
        drive(loop, source, spec.warmup - 1)
        send("ready")
        if not sys.stdin.readline():
            raise BrokenPipeError
        sent_before, busy_before = link_sent_bytes(spec.link) if spec.link else 0, busy_seconds(cores)
        start = time.monotonic()
        steps, _ = drive(loop, source, spec.steps, behind=2 * spec.system.waves, on_loss=on_loss)
        end = time.monotonic()
        busy = busy_seconds(cores) - busy_before
        sent = link_sent_bytes(spec.link) - sent_before if spec.link else steps * _sent_by_ring(job, spec.system)
    peak = peak_resident_bytes()
    validation = job.evaluate() if spec.evaluate and spec.rank == 0 and job.validation is not None else None
    return {
        "start": start,
        "end": end,
        "samples": steps * job.samples_per_batch,
        "busy_seconds": busy,
        "sent_bytes": sent,
        "peak_resident_bytes": peak,
        "training_loss": None if exchanges_alone else sum(losses) / len(losses),
        "validation_loss": validation.loss if validation else None,
        "validation_accuracy": validation.accuracy if validation else None,
    }


def last_losses(send: Any) -> tuple[deque[float], Callable[[int, float], None]]:
    """The last ten losses, and what to call with each: it also sends ``progress`` now and then."""
    losses: deque[float] = deque(maxlen=_NUM_FINAL_LOSSES)
    reported = time.monotonic()

    def on_loss(done: int, loss: float) -> None:
        nonlocal reported
        losses.append(loss)
        if time.monotonic() - reported >= _SECONDS_BETWEEN_REPORTS:
            reported = time.monotonic()
            send("progress", done=done, loss=loss)

    return losses, on_loss


def reason(error: BaseException) -> str:
    """The first line of what an error says, with its kind; the first two where the first only leads in."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    lead = " ".join(lines[:2]) if lines and lines[0].endswith(":") else "".join(lines[:1])
    return f"{type(error).__name__}: {lead}" if lead else type(error).__name__


def _build(spec: Spec) -> tuple[Job, Loop]:
    """The job, and what is timed."""
    import torch

    import wavelet.jobs

    system = spec.system
    settings = wavelet.jobs.FineTuning(**spec.fine_tuning) if spec.fine_tuning else None
    job = wavelet.jobs.load(
        spec.job, seed=spec.seed, batch_size=spec.batch_size, device=spec.device, fine_tuning=settings
    )
    if system.processes > 1:  # ranks that draw alike would train on neighbouring samples and drop the same activations
        wavelet.jobs.set_seeds((spec.seed + spec.rank) % NUM_SEEDS)
    if system.kind == "ddp":
        return job, _DDPLoop(job, make_ddp(job, system), system.accumulate)
    if system.kind in ("post-local", "accelerate"):
        from wavelet.bench.others import AccelerateLoop, PostLocalLoop

        return job, (PostLocalLoop if system.kind == "post-local" else AccelerateLoop)(job, system.period)
    if system.kind == "all-reduce":
        dtype = torch.bfloat16 if system.precision == "bf16" else torch.float32
        return job, _AllReduceLoop(torch.zeros(_num_gradients(job), dtype=dtype))
    if system.kind != "waves":
        return job, PlainLoop(job, compile=system.compile)
    options: dict[str, Any] = {"waves": system.waves, "update": system.update, "accumulate": system.accumulate}
    if system.precision == "bf16":
        options["exchange"] = wavelet.exchange.AllReduce(compress="bf16")
    if system.strategy is not None:
        options["exchange"] = wavelet.exchange.choice_of(system.strategy)()
    return job, WavesLoop(job, compile=system.compile, **options)


def make_ddp(job: Job, system: System) -> DistributedDataParallel:
    """The job's model in DDP, as `system` says."""
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
    from torch.nn.parallel import DistributedDataParallel

    model = DistributedDataParallel(job.model, bucket_cap_mb=system.bucket_mb, gradient_as_bucket_view=True)
    if system.precision == "bf16":
        # By its name DDP refuses the hook without NCCL; gloo sums bfloat16 as well.
        model.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))  # noqa: PLW0108
    return model


class _DDPLoop(PlainLoop):
    """The ordinary loop on DDP. Of several batches for one update only the last is exchanged."""

    def __init__(self, job: Job, model: DistributedDataParallel, accumulate: int) -> None:
        super().__init__(job, model=model, accumulate=accumulate)
        self._ddp = model

    def step(self, batch: Any) -> ReadLoss:
        last = self._pending + 1 == self._accumulate
        with contextlib.nullcontext() if last else self._ddp.no_sync():
            return super().step(batch)


class _AllReduceLoop:
    """No training: sums as many numbers over the ranks as there are gradients, once a batch."""

    def __init__(self, gradients: Tensor) -> None:
        self._gradients = gradients

    def step(self, batch: Any) -> ReadLoss:
        import torch.distributed as dist

        dist.all_reduce(self._gradients)
        return lambda: 0.0

    def drain(self) -> None:
        pass

    flush = drain

    def __enter__(self) -> _AllReduceLoop:
        return self

    def __exit__(self, *_: object) -> None:
        pass


def _num_gradients(job: Job) -> int:
    return sum(parameter.numel() for parameter in job.model.parameters() if parameter.requires_grad)


def _sent_by_ring(job: Job, system: System) -> float:
    """What one rank must send for one batch: a ring passes all but one of as many parts as ranks on, twice."""
    itemsize = 2 if system.precision == "bf16" else 4
    return 2 * (1 - 1 / system.processes) * itemsize * _num_gradients(job) * system.exchanges


@contextlib.contextmanager
def process_group(rendezvous: str, rank: int, ranks: int) -> Iterator[None]:
    """A gloo process group among the ranks; those that exchange nothing have it too, to share out the data.

    Args:
        rendezvous: a file that does not exist yet, where the ranks meet.
    """
    import torch.distributed as dist

    if sys.platform.startswith("linux"):
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=rank, world_size=ranks)
    try:
        yield
    finally:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
