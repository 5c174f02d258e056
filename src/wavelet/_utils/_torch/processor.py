"""Detects the CPU's instruction sets, and finds the OpenMP runtime on which torch runs its CPU operators."""

from __future__ import annotations

import ctypes
import functools
import platform
import sys
from pathlib import Path

import torch


@functools.cache
def lacks_16_bit_units() -> bool:
    """Whether the CPU is known to multiply bfloat16 and float16 more slowly than float32.

    On x86, such a CPU has neither AVX-512 BF16 nor AMX; every CPU with float16 units has one of the two. On Arm, it
    lacks the BF16 extension, which only newer versions of torch can detect.
    """
    machine = platform.machine().lower()
    if machine in ("x86_64", "amd64"):
        return not (torch.cpu._is_avx512_bf16_supported() or torch.cpu._is_amx_tile_supported())
    if machine in ("aarch64", "arm64") and hasattr(torch.cpu, "get_capabilities"):
        return not torch.cpu.get_capabilities().get("bf16", True)
    return False


@functools.cache
def has_avx2() -> bool:
    """Whether torch uses AVX2 or AVX-512 instructions."""
    return torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")


@functools.cache
def has_mkl_on(vendor: str) -> bool:
    """Whether torch multiplies matrices with MKL, and the CPU's vendor string is ``vendor``."""
    try:
        description = Path("/proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        description = platform.processor()  # on Windows, this ends in the vendor string
    return torch.backends.mkl.is_available() and vendor in description


def initialize_vector_math() -> None:
    """Let MKL detect the CPU in one thread, before torch first computes a function such as tanh or sqrt in several.

    MKL 2024.2 briefly stores a wrong code for the CPU during that detection. Another thread that reads the code
    computes its part of the tensor with half the precision, so now and then a process would not repeat a run bit for
    bit. All functions share the stored code. See https://github.com/pytorch/pytorch/issues/188792.
    """
    if torch.backends.mkl.is_available():
        torch.ones(1, dtype=torch.float32, device="cpu").sqrt()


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
    if sys.platform == "win32":
        return _address_of("__kmpc_fork_call", "libiomp5md.dll")  # A bare name finds the DLL that torch has loaded.
    linked = _address_of("GOMP_parallel", torch._C.__file__)  # The search includes that library's dependencies.
    if linked is None or sys.platform == "darwin":  # A Mac binds each call to the library that it was linked with.
        return linked
    # Torch's own calls go to the global symbols first, and so to a runtime in LD_PRELOAD.
    return _address_of("GOMP_parallel", None) or linked


def _address_of(function: str, library: str | None) -> int | None:
    """Look a function up in a library, or for None in the global symbols of the process."""
    try:
        return ctypes.cast(ctypes.CDLL(library)[function], ctypes.c_void_p).value
    except (OSError, AttributeError):
        return None
