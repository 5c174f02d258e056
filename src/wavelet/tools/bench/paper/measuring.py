"""Timing the systems of one experiment in turn, on all ranks together."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from wavelet.devices import bytes_of
from wavelet.engine import Wavelet
from wavelet.tools.bench.scripts import gather
from wavelet.tools.bench.turns import take_turns
from wavelet.tools.report.meters import begin_peak, read_peak, seconds_of, wait_for

WITHOUT_SKIPPING_OR_KERNELS: dict[str, Any] = dict.fromkeys(
    ("skip", "trim", "fast_dropout", "channels_last", "fast_attention", "fast_products", "fused"), False
)
"""The options that leave an engine nothing but its schedules."""
_WARMUP_TURNS = 2
"""They make the optimizer's state, and hold the audits of the first batch and of the first update."""


class PaperSystem(NamedTuple):
    """One way to train.

    Args:
        train: runs one turn, with its updates.
        samples: how many all ranks train in a turn.
        model: the part whose gradient this rank holds.
        engine: if it has one.
    """

    train: Callable[[], object]
    samples: int
    model: nn.Module
    engine: Wavelet | None = None


def warm_up(system: PaperSystem, device: torch.device) -> None:
    """Run the turns that are not timed."""
    for _ in range(_WARMUP_TURNS):
        _turn(system, device)


def measure(systems: Mapping[str, PaperSystem], device: torch.device, rounds: int) -> dict[str, dict[str, Any]]:
    """Return for each system the seconds per sample of each round, its highest step memory, and its schedule."""
    turns = take_turns(systems, rounds, lambda name, _: _turn(systems[name], device))
    rows = {}
    for name, system in systems.items():
        seconds, peaks = zip(*turns[name], strict=True)
        if device.type == "cuda":  # the timed turns find what all systems have reserved, which keeps them fast
            torch.cuda.empty_cache()
            peaks = (_turn(system, device)[1],)
        rows[name] = {
            "seconds_per_sample": [turn / system.samples for turn in seconds],
            "step_bytes": None if None in peaks else max(peaks),
            "schedule": system.engine and str(system.engine.schedule),
        }
    return rows


def _turn(system: PaperSystem, device: torch.device) -> tuple[float, int | None]:
    """Return the slowest rank's seconds, and the highest peak beyond the weights, one gradient and the optimizer."""
    threads = torch.get_num_threads()
    wait_for(device)
    before = begin_peak(device)
    if dist.is_initialized():
        dist.barrier()
    seconds = seconds_of(system.train, device)
    torch.set_num_threads(threads)  # an asynchronous rule leaves the caller with one wave's share

    gradient_bytes = sum(map(bytes_of, system.model.parameters()))
    peak = None if before is None else read_peak(device, reserved=True) - before - gradient_bytes
    if not dist.is_initialized():
        return seconds, peak
    return max(gather(seconds)), None if peak is None else max(gather(peak))
