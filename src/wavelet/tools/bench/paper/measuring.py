"""Times the systems of one of the paper's experiments in turn, on all ranks together."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from wavelet._utils.turns import take_turns
from wavelet.devices import bytes_of
from wavelet.engine import Wavelet
from wavelet.tools.bench.scripts import gather
from wavelet.tools.report.meters import begin_peak, read_peak, seconds_of, wait_for

WITHOUT_SKIPPING_OR_KERNELS: dict[str, Any] = dict.fromkeys(
    ("skip", "trim", "fast_dropout", "channels_last", "fast_attention", "fast_products", "fused"), False
)
"""The options that leave an engine nothing but its schedules."""
_WARMUP_TURNS = 2
"""The untimed turns, which create the optimizer's state and fill the allocator's pool."""


class PaperSystem(NamedTuple):
    """One of the training methods that an experiment compares.

    Args:
        train: A function that runs one turn, including its updates.
        samples: The number of samples that all ranks together train on in a turn.
        model: The part of the model whose gradient this rank holds.
        engine: The system's engine; None if it runs without Wavelet.
    """

    train: Callable[[], object]
    samples: int
    model: nn.Module
    engine: Wavelet | None = None


class _Turn(NamedTuple):
    """One turn's highest figures among the ranks. The peak excludes the weights, one gradient and the optimizer."""

    seconds: float
    peak: int | None
    num_alloc_retries: int


def warm_up(system: PaperSystem, device: torch.device) -> None:
    """Run the turns that are not timed."""
    if device.type == "cuda":
        torch.cuda.empty_cache()
    for _ in range(_WARMUP_TURNS):
        _turn(system, device)


def measure(systems: Mapping[str, PaperSystem], device: torch.device, rounds: int) -> dict[str, dict[str, Any]]:
    """Return for each system the seconds per sample of each round, its highest step memory, and its schedule."""
    turns = take_turns(systems, rounds, lambda name, _: _timed_turn(systems[name], device))
    rows = {}
    for name, system in systems.items():
        seconds, peaks, retries = zip(*turns[name], strict=True)
        rows[name] = {
            "seconds_per_sample": [turn / system.samples for turn in seconds],
            "step_bytes": None if None in peaks else max(peaks),
            "num_alloc_retries": sum(retries),
            "schedule": system.engine and str(system.engine.schedule),
        }
    return rows


def _timed_turn(system: PaperSystem, device: torch.device) -> _Turn:
    """Time a turn. On a GPU, first free the other systems' memory pools, and fill this system's in an untimed turn."""
    if device.type == "cuda":
        torch.cuda.empty_cache()
        _turn(system, device)
    return _turn(system, device)


def _num_alloc_retries(device: torch.device) -> int:
    """Return how often a full GPU has had to free its cache and allocate again, which stalls it."""
    return int(torch.cuda.memory_stats(device).get("num_alloc_retries", 0)) if device.type == "cuda" else 0


def _turn(system: PaperSystem, device: torch.device) -> _Turn:
    earlier_retries = _num_alloc_retries(device)
    threads = torch.get_num_threads()
    wait_for(device)
    before = begin_peak(device)
    if dist.is_initialized():
        dist.barrier()
    seconds = seconds_of(system.train, device)
    torch.set_num_threads(threads)  # an asynchronous rule leaves the caller with one wave's share

    gradient_bytes = sum(map(bytes_of, system.model.parameters()))
    peak = None if before is None else read_peak(device, reserved=True) - before - gradient_bytes
    retries = _num_alloc_retries(device) - earlier_retries
    if not dist.is_initialized():
        return _Turn(seconds, peak, retries)
    return _Turn(max(gather(seconds)), None if peak is None else max(gather(peak)), max(gather(retries)))
