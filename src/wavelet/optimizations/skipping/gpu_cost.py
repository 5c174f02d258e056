"""Predicts whether skipping pays on a GPU, where the host must launch the kernels faster than the GPU runs them.

No GPU has confirmed the predictions. `wavelet doctor --device cuda` tests them.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from wavelet._utils._torch.processor import allows_tf32_on_gpu
from wavelet.batch import cost
from wavelet.devices.gpu_rates import GpuRates, possible_rates

EFFICIENCY = 0.7
"""The part of a GPU's peak rates that large kernels are assumed to reach."""
LAUNCH = 10e-6
"""The host's seconds for calling an operator and launching its kernel. This is assumed: a launch alone takes some
microseconds (https://modal.com/gpu-glossary/host-software/cuda-graph), and torch's dispatch adds as much."""
REWRITTEN = 30e-6
"""The host's further seconds for each operator of a forward that skips, from benchmarks/overhead/host_time on an AMD
EPYC. An Intel Xeon at 2 GHz takes twice as long or more."""
MORE_LAUNCHES = 1.5
"""How many times as many kernels skipping launches at most. benchmarks/speed/gpu counts 1.1 to 1.4."""
STALL = 2e-3
"""The seconds for which the GPU is assumed to idle because the host waits for it twice in a step."""
_BACKWARD_COST = 2
"""A backward counts as so many forwards, since each product has a gradient for its input and one for its weight."""


class GpuWorkload(NamedTuple):
    """What a forward does without skipping, as the check has counted it.

    Args:
        products: The operations of the matrix products, per element of the batch.
        written, saved: The bytes that the forward writes, and that it saves for the backward, per element of the batch.
        launches, operators: The numbers of kernel launches and of operator calls, views included.
        is_half: Whether the forward computed in 16 bits even in the check, which turns the engine's autocast off.
    """

    products: float
    written: float
    saved: float
    launches: int
    operators: int
    is_half: bool

    def is_faster(
        self,
        elements: int,
        computed: float,
        microbatches: int,
        *,
        is_cast: bool,
        gpu: torch.device,
        half: torch.dtype,
    ) -> bool:
        """Whether a batch is predicted to be faster on ``gpu`` if it computes only this share of the products.

        ``is_cast`` says whether autocast is on, and ``half`` is the dtype of any 16-bit computation.
        """
        if not cost.MIN_WORK:  # `wavelet.testing.as_large_model`
            return True
        return all(
            self._speedup(rates, elements, computed, microbatches, half, is_cast=is_cast) > cost.AS_FAST
            for rates in possible_rates(gpu)
        )

    def activation_bytes(self, elements: int, *, is_cast: bool) -> float:
        """Estimate what the plain loop keeps for the backward."""
        return self._bytes(self.saved, elements, is_cast=is_cast)

    def _speedup(
        self, rates: GpuRates, elements: int, computed: float, microbatches: int, half: torch.dtype, *, is_cast: bool
    ) -> float:
        """Return the plain loop's seconds divided by the seconds with skipping.

        A pass takes the longer of host and GPU.
        """
        product_seconds = elements * self.products / (EFFICIENCY * self._product_rate(rates, half, is_cast=is_cast))
        # An operator reads about as much as it writes. Packing adds about what the packed operators save.
        moved_bytes = 2 * self._bytes(self.written, elements, is_cast=is_cast)
        traffic_seconds = moved_bytes / (EFFICIENCY * rates.bandwidth)
        launch_seconds = microbatches * self.launches * LAUNCH
        plain = (1 + _BACKWARD_COST) * max(launch_seconds, product_seconds + traffic_seconds)

        gpu_seconds = computed * product_seconds + traffic_seconds
        host_seconds = MORE_LAUNCHES * launch_seconds
        rewriting_seconds = microbatches * self.operators * REWRITTEN  # only the forward runs under the mode
        forward = max(host_seconds + rewriting_seconds, gpu_seconds)
        backward = _BACKWARD_COST * max(host_seconds, gpu_seconds)
        return plain / (forward + backward + STALL)

    def _product_rate(self, rates: GpuRates, half: torch.dtype, *, is_cast: bool) -> float:
        """Return the GPU's peak rate for matrix products in the precision that the forward uses."""
        if self.is_half or is_cast:
            return rates.in_16_bits(half)
        return rates.tf32 if allows_tf32_on_gpu() else rates.float32

    def _bytes(self, per_element: float, elements: int, *, is_cast: bool) -> float:
        """Scale bytes that the check has counted to a batch. Autocast halves them, unless they were 16-bit already."""
        is_halved = is_cast and not self.is_half
        return per_element * elements / (2 if is_halved else 1)
