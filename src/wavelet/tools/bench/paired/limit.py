"""The speed limit of a job: its useful FLOPs, and the rate at which this machine multiplies matrices."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from wavelet.devices import move, num_samples
from wavelet.jobs import Job
from wavelet.jobs.pretrained import PretrainedJob
from wavelet.tools.report.meters import seconds_of


def matmul_rate(device: str) -> float:
    """FLOP/s of a large float32 matrix product on all threads, the best of three."""
    size = 1024 if device == "cpu" else 8192
    left, right, out = torch.ones(3, size, size, device=device)

    def multiply() -> None:
        torch.mm(left, right, out=out)[0, 0].item()  # reading a value waits for the device

    return 2 * size**3 / min(seconds_of(multiply) for _ in range(3))


def useful_flops(job: Job, batches: Sequence[Any]) -> list[float] | None:
    """For each batch, the FLOPs of the matrix products and convolutions in forward and backward, without padding.

    Returns None for a job whose batches have an unknown layout.
    """
    if not isinstance(job, PretrainedJob):
        return None
    if job.tokenizer is None:
        each = _count(job, {key: value[:2] for key, value in batches[0].items()}) / 2
        return [each * num_samples(batch) for batch in batches]
    # The cost of a text is quadratic in its length, so three short texts determine it.
    widest = max(batches, key=lambda batch: batch["attention_mask"].shape[1])
    row = int(widest["attention_mask"].sum(1).argmax())
    text = {key: value[row : row + 1] for key, value in widest.items()}
    lengths = sorted({min(length, text["attention_mask"].shape[1]) for length in (2, 4, 8)})
    counts = [
        _count(job, {key: value[:, -length:] if value.ndim == 2 else value for key, value in text.items()})
        for length in lengths
    ]
    cost = numpy.polyfit(lengths, counts, len(lengths) - 1)
    return [float(numpy.polyval(cost, batch["attention_mask"].sum(1).numpy()).sum()) for batch in batches]


def _count(job: Job, batch: Any) -> int:
    from torch.utils.flop_counter import FlopCounterMode

    with sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:  # it misses fused CPU attention
        loss: Any = job.loss(job.model, move(batch, next(job.model.parameters()).device))
        loss.backward()
    job.model.zero_grad()
    return int(counter.get_total_flops())
