"""What torch knows of the processor's instructions."""

from __future__ import annotations

import functools
import platform

import torch


@functools.cache
def lacks_16_bit_units() -> bool:
    """Whether it is known to multiply bfloat16 and float16 more slowly than float32.

    That is an x86 processor with neither AVX-512 BF16 nor AMX. Those with units for float16 have one of these too. On
    Arm it is one without the BF16 extension, which only newer versions of torch can tell.
    """
    machine = platform.machine().lower()
    if machine in ("x86_64", "amd64"):
        return not (torch.cpu._is_avx512_bf16_supported() or torch.cpu._is_amx_tile_supported())
    if machine in ("aarch64", "arm64") and hasattr(torch.cpu, "get_capabilities"):
        return not torch.cpu.get_capabilities().get("bf16", True)
    return False
