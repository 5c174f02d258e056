"""The threads on which torch runs its own CPU operators."""

from __future__ import annotations

import ctypes

import torch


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
