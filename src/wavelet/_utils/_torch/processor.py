"""What torch knows of the processor's instructions, and the threads on which it runs its own CPU operators."""

from __future__ import annotations

import ctypes
import functools
import platform
import sys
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
def has_avx2() -> bool:
    """Whether torch uses those instructions, or wider ones of x86."""
    return torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")


@functools.cache
def has_mkl_on(vendor: str) -> bool:
    """Whether torch multiplies with MKL, and the processor gives its vendor this name."""
    try:
        description = Path("/proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        description = platform.processor()  # which ends in that name on Windows
    return torch.backends.mkl.is_available() and vendor in description


@functools.cache
def has_matrix_unit() -> bool:
    """Whether torch multiplies on the matrix unit of Apple Silicon, through Accelerate.

    Published figures for an M1 are 1,000 to 1,500 GFLOPS for that unit, and about 100 for the NEON loop of one core.
    """
    return sys.platform == "darwin" and platform.machine() == "arm64"


def openmp_entry() -> int | None:
    """Return the address of the function that starts the threads of torch's OpenMP runtime; None if it has none.

    That is ``GOMP_parallel``, which the runtimes of GCC and LLVM offer, and on Windows Intel's ``__kmpc_fork_call``. A
    library that linked its own runtime would start a second set of threads, or abort the process.
    """
    # Outside Windows, the search includes the libraries that this one needs.
    library, function = torch._C.__file__, "GOMP_parallel"
    if sys.platform == "win32":
        library, function = "libiomp5md.dll", "__kmpc_fork_call"  # without a folder it is the one that torch has loaded
    try:
        return ctypes.cast(ctypes.CDLL(library)[function], ctypes.c_void_p).value
    except (OSError, AttributeError):
        return None
