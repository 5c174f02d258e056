"""The peak rates of a GPU, estimated from a card of the same compute capability.

The cards of a capability differ mostly in their number of multiprocessors, so all rates are assumed to grow with that
number. This also covers a partition of a GPU. Each reference is a fast card of its capability, because a GPU that is
taken for too fast only skips less often than it could.
"""

from __future__ import annotations

from typing import NamedTuple

import torch


class GpuRates(NamedTuple):
    """Operations per second of dense matrix products in each precision, and bytes per second of the memory."""

    float32: float
    tf32: float
    half: float
    bandwidth: float

    def in_16_bits(self, dtype: torch.dtype) -> float:
        """Return the rate for a 16-bit dtype. A card without TF32 also lacks bfloat16, and emulates it in float32."""
        is_emulated = dtype == torch.bfloat16 and self.tf32 == self.float32
        return self.float32 if is_emulated else self.half


class _Card(NamedTuple):
    multiprocessors: int
    rates: GpuRates


# Cards before capability 8.0 have no TF32, and compute such products in float32.
_CARDS = {
    # V100 SXM2: https://github.com/winston-zhang-orz/gpu-specs (specs.md) for the operations,
    # https://ozyphus.github.io/gpu-maths.html for the bandwidth, and https://hmc-tech.com/gpu/nvidia_v100-vs-nvidia_t40
    (7, 0): _Card(80, GpuRates(15.7e12, 15.7e12, 125e12, 0.9e12)),
    # T4: https://sysrqmts.com/gpus/compare/nvidia-a100-sxm4-40-gb-vs-nvidia-tesla-t4
    (7, 5): _Card(40, GpuRates(8.1e12, 8.1e12, 65e12, 0.32e12)),
    # A100 80GB SXM: https://glennklockwood.com/garden/processors/A100, and the T4's page for the multiprocessors
    (8, 0): _Card(108, GpuRates(19.5e12, 156e12, 312e12, 2.039e12)),
    # A40: https://hmc-tech.com/gpu/nvidia-l40-vs-nvidia-a40, with 10,752 cores at 128 for each multiprocessor, and
    # https://github.com/astroC86/gpu-datasheet for the bandwidth
    (8, 6): _Card(84, GpuRates(37.4e12, 74.8e12, 149.7e12, 0.696e12)),
    # L40S: https://www.mullet.se/product.html?product_id=355414, with 18,176 cores at 128 for each multiprocessor
    (8, 9): _Card(142, GpuRates(91.6e12, 183e12, 362e12, 0.864e12)),
    # H100 SXM5: https://glennklockwood.com/garden/processors/h100
    (9, 0): _Card(132, GpuRates(66.9e12, 494.7e12, 989.4e12, 3.35e12)),
    # B200 in a GB200: https://glennklockwood.com/garden/processors/B200, and
    # https://hmc-tech.com/gpus/nvidia-b200-vs-nvidia-b100 for the multiprocessors
    (10, 0): _Card(148, GpuRates(90e12, 1250e12, 2500e12, 8e12)),
    # RTX 5090: https://www.spheron.network/blog/nvidia-rtx-5090-specs/. The 16-bit rate is assumed to be half of the
    # sparse one there, and that of TF32 half of it again.
    (12, 0): _Card(170, GpuRates(105e12, 209.6e12, 419.2e12, 1.792e12)),
}


def possible_rates(gpu: torch.device) -> list[GpuRates]:
    """Return the rates under which a prediction must hold: the GPU's own, or every card's if it is unknown."""
    properties = torch.cuda.get_device_properties(gpu)
    is_nvidia = torch.version.hip is None  # AMD's GPUs report capabilities too, which mean something else
    card = _CARDS.get((properties.major, properties.minor)) if is_nvidia else None
    if card is None:
        return [known.rates for known in _CARDS.values()]
    size = properties.multi_processor_count / card.multiprocessors
    return [GpuRates(*(size * rate for rate in card.rates))]
