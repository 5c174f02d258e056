"""Builds a named loop for a job."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch

from wavelet._utils._torch.tensors import tree_map_only
from wavelet._utils.turns import take_turns
from wavelet.jobs import Job
from wavelet.jobs.loops import Loop, PlainLoop, WavesLoop
from wavelet.tools.bench.ddp import DdpLoop, try_buckets
from wavelet.tools.bench.paired.named_loops import LOOPS, NamedLoop
from wavelet.tools.bench.paired.sorting import sorted_loop
from wavelet.tools.report.meters import seconds_of

NUM_TRIAL_BATCHES = 3
"""The batches on which each number of parts is timed. The lengths in a single batch could mislead."""


def build_loop(named: NamedLoop, job: Job, *, num_parts: int = 1, dynamic: bool | None = None) -> Loop:
    """Return the loop, and tune the job's model and optimizer in place as it asks.

    The caller chooses the allocator, the precision of products and the job's autocast, since they also apply outside
    the loop.

    Args:
        num_parts: The number of parts into which the sorted loop divides a batch.
        dynamic: The argument of that name of ``torch.compile``.
    """
    if named.kind == "engine":
        return WavesLoop(job, **named.options)
    if named.kind == "tuned":
        _fuse_optimizer(job)
    model: Any = torch.compile(job.model, dynamic=dynamic) if named.is_compiled else job.model
    if named.technique == "sorted":
        return sorted_loop(replace(job, model=model), num_parts)
    if named.technique == "channels-last":
        job = _in_channels_last(job)
    return PlainLoop(job, model=model)


def build_ddp_loop(named: NamedLoop, job: Job, batch: Any) -> Loop:
    """Return the loop as written or a tuned one under DDP. A tuned one trains on a batch to choose its buckets."""
    if named.kind == "written":
        return DdpLoop(job, "defaults")
    _fuse_optimizer(job)
    if named.technique == "channels-last":
        job = _in_channels_last(job)

    def warm_ddp(bucket_mb: float) -> DdpLoop:
        loop = DdpLoop(job, "bucket views", bucket_mb=bucket_mb)
        loop.step(batch)
        return loop

    fastest, _ = try_buckets(warm_ddp, batch)
    return DdpLoop(job, "bucket views", bucket_mb=fastest)


def _fuse_optimizer(job: Job) -> None:
    for group in job.optimizer.param_groups:
        if "fused" in group:
            group.update(fused=True, foreach=None)


def choose_num_parts(job: Job, counts: Sequence[int], batches: Sequence[Any]) -> tuple[int, dict[int, list[float]]]:
    """Train the sorted loop with each number of parts. Return the fastest number, and the seconds of each one's steps.

    Raises:
        ValueError: The parts do not give the loss of the whole batch.
    """
    first, *timed = batches
    build_loop(LOOPS["tuned"], job).step(first)  # fuses the optimizer, and lets it make its state
    loops = {count: sorted_loop(job, count) for count in counts}
    seconds = take_turns(loops, len(timed), lambda count, number: seconds_of(lambda: loops[count].step(timed[number])))
    fastest = min(seconds, key=lambda count: sum(seconds[count]))
    if not loops[fastest].has_loss_of(job, first):
        raise ValueError("sorted and trimmed parts do not give this job's loss")
    return fastest, seconds


def _in_channels_last(job: Job) -> Job:
    """Convert the model in place, and the images of each batch within the step, as a user's loop would."""

    def converted(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.contiguous(memory_format=torch.channels_last) if tensor.ndim == 4 else tensor

    job.model.to(memory_format=torch.channels_last)
    return replace(job, loss=lambda model, batch: job.loss(model, tree_map_only(torch.Tensor, converted, batch)))
