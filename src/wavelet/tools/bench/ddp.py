"""Builds the DistributedDataParallel baseline of every benchmark."""

from collections.abc import Callable
from typing import Any, Literal

import torch
from torch.nn.parallel import DistributedDataParallel

from wavelet.jobs import Job
from wavelet.jobs.loops import PlainLoop

DdpHook = Callable[[Any, Any], torch.futures.Future[torch.Tensor]]
"""A communication hook of DDP, which gets a process group and a bucket."""

DdpSetup = Literal["defaults", "bucket views", "tuned"]
"""Torch's defaults; gradients as views of the buckets; or those views and no broadcast of weights or buffers."""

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
