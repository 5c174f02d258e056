"""Builds the DistributedDataParallel baseline of every benchmark."""

import gc
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Literal

import torch
from torch.nn.parallel import DistributedDataParallel

from wavelet.jobs import Job
from wavelet.jobs.loops import PlainLoop
from wavelet.tools.bench.scripts import slowest_rank_seconds

DdpHook = Callable[[Any, Any], torch.futures.Future[torch.Tensor]]
"""A communication hook of DDP, which gets a process group and a bucket."""

DdpSetup = Literal["defaults", "bucket views", "tuned"]
"""Torch's defaults; gradients as views of the buckets; or those views and no broadcast of weights or buffers."""

BUCKETS_MB = 1.0, 5.0, 25.0, 100.0
"""Two sizes that start sending early, torch's default, and one that makes few messages."""
_NUM_TIMED_STEPS = 2
"""The faster one counts, since the first may fill the allocator's pool."""

_OPTIONS: dict[DdpSetup, dict[str, Any]] = {
    "defaults": {},
    "bucket views": {"gradient_as_bucket_view": True},
    "tuned": {"gradient_as_bucket_view": True, "init_sync": False, "forward_sync_buffers": False},
}


def wrap_in_ddp(
    model: torch.nn.Module, setup: DdpSetup, *, bucket_mb: float | None = None, hook: DdpHook | None = None
) -> DistributedDataParallel:
    """Wrap a model in DDP. Without ``bucket_mb``, the buckets have torch's default size."""
    wrapped = DistributedDataParallel(model, bucket_cap_mb=bucket_mb, **_OPTIONS[setup])
    if hook:
        # Without NCCL, DDP refuses torch's bf16 hook by its name, which the lambda hides. Gloo can sum bfloat16 too.
        wrapped.register_comm_hook(None, lambda group, bucket: hook(group, bucket))  # noqa: PLW0108
    return wrapped


class DdpLoop(PlainLoop):
    """The plain loop under DDP, with the ``options`` of `wrap_in_ddp`."""

    def __init__(self, job: Job, setup: DdpSetup, **options: Any) -> None:
        self.job, self.model = job, wrap_in_ddp(job.model, setup, **options)
        super().__init__(job, model=self.model)

    def step_alone(self, batch: Any) -> None:
        """Train without an exchange. The ranks' weights then differ, which changes no time."""
        with self.model.no_sync():
            self.step(batch)


def try_buckets(
    warm_ddp: Callable[[float], DdpLoop], batch: Any, sizes: Iterable[float] = BUCKETS_MB
) -> tuple[float, dict[float, float]]:
    """Return the fastest bucket size, and the seconds of a step with each.

    Args:
        warm_ddp: Returns DDP with buckets of a size. It must have made a step, since DDP forms them after its first.
    """
    seconds = {}
    for size in sizes:
        step = partial(warm_ddp(size).step, batch)
        seconds[size] = min(slowest_rank_seconds(step) for _ in range(_NUM_TIMED_STEPS))
        del step
        gc.collect()  # a wrapper's hooks end with it
    return min(seconds, key=seconds.__getitem__), seconds
