"""Finds the OpenMP runtime on which torch runs its CPU operators."""

import ctypes
import sys

import torch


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
    except OSError, AttributeError:
        return None
