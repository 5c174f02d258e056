"""What torch knows of the processor's instructions, and the threads on which it runs its own CPU operators."""

from __future__ import annotations

import ctypes
import functools
import platform
from pathlib import Path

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


@functools.cache
def has_mkl_on(vendor: str) -> bool:
    """Whether torch multiplies with MKL, and Linux gives the processor's vendor this name."""
    try:
        return torch.backends.mkl.is_available() and vendor in Path("/proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        return False


def openmp_entry() -> int | None:
    """Return the address of ``GOMP_parallel`` in the OpenMP runtime that torch has loaded; None if it has none.

    The runtimes of GCC, LLVM and Intel all offer it. A library that linked its own runtime would start a second set of
    threads, or abort the process.
    """
    try:
        entry = ctypes.CDLL(torch._C.__file__).GOMP_parallel  # the search includes the libraries that it needs
    except (OSError, AttributeError):
        return None
    return ctypes.cast(entry, ctypes.c_void_p).value
