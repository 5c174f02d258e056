"""The worker of every benchmark: a fresh process that calls one function with its task, and what all tasks share."""

import contextlib
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any

from wavelet import jobs
from wavelet.tools.bench.launch import Event, Launch, Workers, serve


@dataclass(frozen=True)
class WorkerTask:
    """The job that a worker trains.

    Args:
        job: A built-in job, a job file or a pretrained model.
        batch_size: The samples in a batch of one process; None for the job's own.
        evaluate: Whether to measure the validation loss at the end.
    """

    job: str
    _: KW_ONLY
    seed: int = 0
    batch_size: int | None = None
    device: str = "cpu"
    fine_tuning: jobs.FineTuning | None = None
    evaluate: bool = False

    def load_job(self) -> jobs.Job:
        """Load the job onto the device."""
        return jobs.load(
            self.job, seed=self.seed, batch_size=self.batch_size, device=self.device, fine_tuning=self.fine_tuning
        )

    def validation(self, job: jobs.Job) -> dict[str, float | None]:
        """Return ``validation_loss`` and ``validation_accuracy``, which are None unless asked for and available."""
        found = job.evaluate() if self.evaluate and job.validation is not None else None
        return {
            "validation_loss": found.loss if found else None,
            "validation_accuracy": found.accuracy if found else None,
        }


def run_on_ranks(work: Callable[[], Event], num_ranks: int, threads: int, device: str = "cpu", **options: Any) -> Event:
    """Call ``work`` in a worker for each rank, within a process group and with the pool. Return rank 0's result.

    With the device ``"cuda"``, each rank has a GPU of its own as its current device. ``options`` go to `Workers`.

    Raises:
        RunFailed: A rank has failed.
    """
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        run = partial(_run_rank, work, f"{folder}/store", num_ranks, threads, device)
        with Workers([Launch(partial(run, rank), os.environ) for rank in range(num_ranks)], **options) as workers:
            found: Event = workers.receive()[0]["found"]
    return found


def _run_rank(work: Callable[[], Event], rendezvous: str, ranks: int, threads: int, device: str, rank: int) -> Event:
    import torch.distributed as dist

    from wavelet.devices.allocator import PoolUnavailable, install_pool

    with contextlib.suppress(PoolUnavailable):  # all systems then have the default allocator, which counts no memory
        install_pool()
    device, backend = (f"cuda:{rank}", "cpu:gloo,cuda:nccl") if device == "cuda" else ("cpu", "gloo")
    set_up_process(device, threads)
    with process_group(rendezvous, rank, ranks, backend):
        found = work()
        if ranks > 1:
            dist.barrier()
    return {"found": found}


def set_up_process(device: str, threads: int | None) -> None:
    """Flush denormal numbers, select the device and set any intra-op threads. Call this before any thread starts."""
    import torch

    torch.set_flush_denormal(True)
    if device != "cpu":
        torch.cuda.set_device(device)
    if threads:
        torch.set_num_threads(threads)


@contextlib.contextmanager
def process_group(rendezvous: str, rank: int, ranks: int, backend: str = "gloo") -> Iterator[None]:
    """Set up a process group if there are several ranks. Ranks that exchange nothing need it to share out the data.

    After a failure the group is not destroyed, which could wait for the other ranks: the worker then exits at once.

    Args:
        rendezvous: The path of a file that does not exist yet, through which the ranks find each other.
    """
    import torch.distributed as dist

    from wavelet.exchange.transport.ranks import prefer_launch_order

    if ranks > 1:
        if "nccl" in backend:
            prefer_launch_order()
        if sys.platform.startswith("linux"):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        dist.init_process_group(backend, init_method=f"file://{rendezvous}", rank=rank, world_size=ranks)
    yield
    if ranks > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    serve()  # running `launch` itself as the main module would make a second copy of it
