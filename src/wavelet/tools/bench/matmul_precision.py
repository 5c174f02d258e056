"""Lets a plain loop use ``torch.set_float32_matmul_precision("medium")`` where that is only faster.

The setting hands float32 products to oneDNN, and allows it to round their operands. Without matrix units it does not
round, and on AMD's processors it is much faster than MKL. So it belongs to the best loop that stock torch gives there.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any

import torch

from wavelet._utils._torch import processor
from wavelet._utils._torch.processor import Bf16Units
from wavelet._utils.turns import take_turns
from wavelet.jobs import Job
from wavelet.tools.bench.bf16 import is_in_float32
from wavelet.tools.report.meters import seconds_of


def medium_keeps_float32(job: Job) -> bool:
    """Whether a job leaves the precision to torch, on a processor that is known not to round under that setting."""
    is_on_cpu = all(weight.is_cpu for weight in job.model.parameters())
    cannot_round = processor.current().bf16_units in (Bf16Units.NONE, Bf16Units.AVX512)
    return is_on_cpu and cannot_round and is_in_float32(job) and processor.has_default_precision()


@contextmanager
def medium_precision(is_wanted: bool = True) -> Iterator[None]:
    """Apply the setting for a while."""
    if not is_wanted:
        yield
        return
    earlier = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("medium")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(earlier)


def is_medium_faster(job: Job, batches: Sequence[Any]) -> bool:
    """Time a forward and backward on each batch without and with the setting, if that keeps float32.

    The first batch only warms up. The batches, the weights, the buffers and the random state stay as they are.
    """

    def compute(is_medium: bool, batch: Any) -> None:
        with medium_precision(is_medium):
            result = job.loss(job.model, batch)
            torch.autograd.backward(result["loss"] if isinstance(result, Mapping) else result)
        job.model.zero_grad()

    def measure(is_medium: bool, turn: int) -> float:
        return seconds_of(partial(compute, is_medium, deepcopy(batches[turn])))

    if not medium_keeps_float32(job):
        return False
    buffers = [(buffer, buffer.clone()) for buffer in job.model.buffers()]
    with torch.random.fork_rng(devices=[]):
        for batch in batches[1:]:  # or the precision that first meets a longer batch would pay for its fresh memory
            compute(False, deepcopy(batch))
        seconds = take_turns((False, True), len(batches), measure)
    for buffer, earlier in buffers:
        buffer.copy_(earlier)
    return sum(seconds[True][1:]) < sum(seconds[False][1:])
