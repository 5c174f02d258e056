"""The worker of `wavelet bench`: a fresh process that calls one function with its task, and what all tasks share."""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any

from wavelet import jobs
from wavelet.tools.bench.hosts import Host
from wavelet.tools.bench.launch import Event, Launch, serve


@dataclass(frozen=True)
class WorkerTask:
    """The job that a worker trains.

    Args:
        job: A built-in job, a job file or a pretrained model.
        batch_size: The samples in a batch of one process; None for the job's own.
        fine_tuning: The data and settings for a pretrained model.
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


def launch_of(run: Callable[[Any], Event], task: object, variables: dict[str, str], host: Host | None = None) -> Launch:
    """Describe a worker that calls ``run(task)`` with these environment variables.

    ``host`` is the simulated host in whose network namespace the worker runs, or None for no simulated host.
    """
    return Launch(__name__, {"call": pickle.dumps(partial(run, task)).hex()}, variables, host)


def main() -> None:
    """Read from standard input the call that `launch_of` has pickled, and run it."""
    serve(lambda fields: pickle.loads(bytes.fromhex(fields["call"]))())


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
    main()
