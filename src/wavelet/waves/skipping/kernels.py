"""The fast kernels. Listing one here is all that the engine needs to choose it, report it and do without it."""

from __future__ import annotations

from wavelet.waves.skipping.channels import ChannelsLast
from wavelet.waves.skipping.kernel import Kernel

KERNELS: list[type[Kernel]] = [ChannelsLast]
"""If two handle the same operator, the earlier one is asked first."""
