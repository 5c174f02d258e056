"""The jobs, the DDP baselines and the clock that the benchmarks on two ranks share."""

import copy
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet.jobs import Job
from wavelet.tools.bench.ddp import DdpLoop
from wavelet.tools.bench.hosts import INTERFACE, link_sent_bytes
from wavelet.tools.bench.scripts import gather

Batch = dict[str, Tensor]


def fresh(job: Job) -> Job:
    """Copy the model and give it fused AdamW."""
    model = copy.deepcopy(job.model)
    trained = [each for each in model.parameters() if each.requires_grad]
    return replace(job, model=model, optimizer=torch.optim.AdamW(trained, job.optimizer.defaults["lr"], fused=True))


def warm_ddp(job: Job, bucket_mb: float, batch: Batch) -> DdpLoop:
    """Return tuned DDP whose optimizer has its state, and which has made its final buckets in its second forward."""
    ddp = DdpLoop(job, "tuned", bucket_mb=bucket_mb)
    small = {name: field[:1] for name, field in batch.items()}
    ddp.step(small)
    with ddp.model.no_sync():
        job.loss(ddp.model, small)
    return ddp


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
