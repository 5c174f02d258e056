"""Decides where a comparison also runs its systems under bf16 autocast."""

from dataclasses import replace

import torch

from wavelet._utils._torch import processor
from wavelet.jobs import Job

BF16_CAVEAT = "bf16 changes the arithmetic, with or without Wavelet, so its losses differ."


def is_bf16_fast(device: str = "cpu") -> bool:
    """Whether a device is a processor with units for bfloat16. Ask in the main process, so that all workers agree."""
    return device == "cpu" and processor.current().has_bf16_units


def is_in_float32(job: Job) -> bool:
    """Whether a job has float32 weights and no autocast of its own."""
    dtypes = {weight.dtype for weight in job.model.parameters() if weight.is_floating_point()}
    return job.autocast is None and dtypes == {torch.float32}


def in_bf16(job: Job) -> Job:
    """Return the job under bf16 autocast. It shares the model and the optimizer with ``job``."""
    return replace(job, autocast=torch.bfloat16)
