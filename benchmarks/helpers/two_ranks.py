"""The jobs, the DDP baselines and the clock that the benchmarks on two ranks share."""

from __future__ import annotations

import copy
import gc
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from wavelet.jobs import Job
from wavelet.tools.bench.hosts import INTERFACE, link_sent_bytes
from wavelet.tools.bench.scripts import gather

Batch = dict[str, Tensor]
BUCKETS_MB = (1.0, 5.0, 25.0)


def fresh(job: Job) -> Job:
    """Copy the model and give it fused AdamW."""
    model = copy.deepcopy(job.model)
    trained = [each for each in model.parameters() if each.requires_grad]
    return replace(job, model=model, optimizer=torch.optim.AdamW(trained, job.optimizer.defaults["lr"], fused=True))


class Ddp:
    """DistributedDataParallel with gradients as views of its buckets, and no broadcast of buffers."""

    def __init__(self, job: Job, bucket_mb: float) -> None:
        self.job = job
        self.model = DistributedDataParallel(
            job.model,
            bucket_cap_mb=bucket_mb,
            gradient_as_bucket_view=True,
            forward_sync_buffers=False,
            init_sync=False,
        )

    def warm_up(self, batch: Batch) -> None:
        """Let the optimizer make its state, and DDP its final buckets, which it does in its second forward."""
        small = {name: each[:1] for name, each in batch.items()}
        self.step(small)
        with self.model.no_sync():
            self.job.loss(self.model, small)

    def step(self, batch: Batch) -> None:
        """Train a whole batch."""
        self.job.loss(self.model, batch).backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.job.clip_grad_norm)
        self.job.optimizer.step()
        self.job.optimizer.zero_grad()


def best_ddp(job: Job, batch: Batch, sizes: Sequence[float]) -> tuple[Ddp, dict[str, Any]]:
    """Time a step with each bucket size; return the fastest DDP, warmed up, and a record of the trial."""
    total = sum(each.nbytes for each in job.model.parameters() if each.requires_grad) / 2**20
    sizes = [size for smaller, size in pairwise([0, *sorted(sizes)]) if smaller < total]
    best, seconds = None, {}
    for size in sizes:
        ddp = Ddp(fresh(job), size)
        ddp.warm_up(batch)
        if best is None and len(sizes) > 1:
            ddp.step(batch)  # fills the allocator's pool
        seconds[size] = elapsed(timed(ddp.step, [batch]))
        if seconds[size] == min(seconds.values()):
            best = ddp
        del ddp
        gc.collect()
    return best, {"bucket_mb": min(seconds, key=seconds.get), "trial_seconds": seconds}


def clock(step: Callable[[Batch], object], batches: Sequence[Batch]) -> dict[str, Any]:
    """Return this rank's seconds for each batch, and the bytes that have left its interface."""
    sent, times = link_sent_bytes(INTERFACE), [time.perf_counter()]
    for batch in batches:
        step(batch)
        times.append(time.perf_counter())
    return {"seconds": [end - start for start, end in pairwise(times)], "sent_bytes": link_sent_bytes(INTERFACE) - sent}


def timed(step: Callable[[Batch], object], batches: Sequence[Batch]) -> list[dict[str, Any]]:
    """Run a round that all ranks start together, and return the `clock` of each."""
    dist.barrier()
    sent = link_sent_bytes(INTERFACE)
    own = clock(step, batches)
    dist.barrier()  # a send returns while its last bytes are still queued
    return gather(own | {"sent_bytes": link_sent_bytes(INTERFACE) - sent})


def elapsed(ranks: Sequence[dict[str, Any]]) -> float:
    """Return the slowest rank's seconds per step in a round."""
    return max(sum(each["seconds"]) / len(each["seconds"]) for each in ranks)


def megabytes(rounds: Sequence[Sequence[dict[str, Any]]]) -> float:
    """Return the mean MB that a rank has sent per step, headers included."""
    clocks = [each for ranks in rounds for each in ranks]
    return sum(each["sent_bytes"] for each in clocks) / sum(len(each["seconds"]) for each in clocks) / 1e6
