"""Lets a plain loop use ``torch.set_float32_matmul_precision("medium")`` where that is only faster.

The setting hands float32 products to oneDNN, and allows it to round their operands. Without matrix units it does not
round, and on AMD's processors it is much faster than MKL. So it belongs to the best loop that stock torch gives there.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from wavelet._utils._torch import processor
from wavelet._utils._torch.processor import Bf16Units
from wavelet.jobs import Job
from wavelet.tools.bench.bf16 import is_in_float32
from wavelet.tools.bench.turns import take_turns
from wavelet.tools.report.meters import seconds_of

MEDIUM = "medium"


def medium_keeps_float32(job: Job) -> bool:
    """Whether a job multiplies float32 on a processor that is known not to round it under that setting."""
    is_on_cpu = all(weight.is_cpu for weight in job.model.parameters())
    return is_on_cpu and is_in_float32(job) and processor.current().bf16_units in (Bf16Units.NONE, Bf16Units.AVX512)


@contextmanager
def matmul_precision(setting: str) -> Iterator[None]:
    """Set the precision of float32 products for a while."""
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision(setting)
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(before)


def fastest_precision(job: Job, batches: Sequence[Any]) -> str:
    """Time a forward and backward on each batch without and with the setting, and return the faster precision.

    The first batch only warms up. No weight changes.
    """
    current = torch.get_float32_matmul_precision()
    if not medium_keeps_float32(job):
        return current

    def compute(setting: str, batch: Any) -> None:
        with matmul_precision(setting):
            result = job.loss(job.model, batch)
            torch.autograd.backward(result["loss"] if isinstance(result, Mapping) else result)
        job.model.zero_grad()

    settings = dict.fromkeys((current, MEDIUM))
    seconds = take_turns(
        settings, len(batches), lambda setting, turn: seconds_of(lambda: compute(setting, batches[turn]))
    )
    return min(seconds, key=lambda setting: sum(seconds[setting][1:]))
