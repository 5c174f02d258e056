"""Hides the differences between the CPU and CUDA: streams, events, threads, random state, and moving a batch.

The C++ kernels and their bindings belong here, in one folder for each family of operators, and so do the allocator and
the free memory. The `tape` decides when a forward uses such a kernel. Read `device.py` first.
"""

import torch

from wavelet._utils._torch.processor import initialize_vector_math
from wavelet.devices.batches import bytes_of, map_inside, map_tensors, move, num_samples, parts_of, tensors_in
from wavelet.devices.cpu import Cpu, Inline, flushes_denormals
from wavelet.devices.device import Device, HostValue
from wavelet.devices.shards import local
from wavelet.devices.streams import Streams

__all__ = [
    "Cpu",
    "Device",
    "HostValue",
    "bytes_of",
    "check_streams",
    "flushes_denormals",
    "local",
    "make_device",
    "make_own_device",
    "make_streams",
    "map_inside",
    "map_tensors",
    "move",
    "num_samples",
    "parts_of",
    "tensors_in",
]

_STREAMS = ("auto", "separate", "shared")

initialize_vector_math()  # Every engine, evaluator and trainer imports this package before its first forward.


def make_device(device: torch.device, num_waves: int, streams: str = "auto", *, bounded: bool = False) -> Device:
    """Return the `Device` that ``num_waves`` waves share. Set ``bounded`` if there is a memory budget.

    On a GPU, ``streams="separate"`` gives each wave a CUDA stream, while ``"shared"`` and ``"auto"`` use the caller's.

    Raises:
        ValueError: ``streams`` is unknown or cannot keep to a budget, or the device is neither CPU nor CUDA.
    """
    check_streams(streams)
    if device.type == "cpu":
        return Cpu(device, num_waves)
    if device.type == "cuda":
        from wavelet.devices.cuda import Cuda

        return Cuda(device, num_waves, streams, bounded=bounded)
    raise ValueError(f"the model is on {device.type!r}, but waves run on 'cpu' or 'cuda': move the model there first.")


def make_own_device(device: torch.device) -> Device:
    """Return the `Device` for a runtime that works on the caller's stream. Any device type is accepted."""
    if device.type == "cuda":
        return make_device(device, 1)
    return Inline(device, 1)


def make_streams(device: Device, streams: str) -> Streams:
    """Return the streams on which the batches of one update launch their kernels."""
    if isinstance(device, Cpu) or streams != "separate":
        return Streams()
    from wavelet.devices.cuda import TwoStreams

    return TwoStreams(device.device)


def check_streams(streams: str) -> None:
    """Raise a ValueError for an unknown value of ``streams=``."""
    if streams not in _STREAMS:
        raise ValueError(f"streams={streams!r} is not known: use one of {', '.join(map(repr, _STREAMS))}.")
