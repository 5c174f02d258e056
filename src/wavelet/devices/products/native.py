"""Building, loading and calling ``products.cpp``."""

from __future__ import annotations

import ctypes
import functools
import logging
from pathlib import Path

import torch
from torch import Tensor

from wavelet.devices.building import BuildFailed, load_kernel

_SOURCE = Path(__file__).with_name("products.cpp")


class _Call(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("left", "right", "result", "workspace")),
        *((name, ctypes.c_int64) for name in ("rows", "columns", "depth", "is_transposed", "num_threads")),
        ("run_on_threads", ctypes.c_void_p),
    )


class NativeProduct:
    """The compiled kernel. It releases the GIL, and uses the calling thread's share of torch's threads.

    Raises:
        BuildFailed: it cannot be had on this machine.
    """

    def __init__(self) -> None:
        self._kernel = load_kernel(_SOURCE, "wavelet_product")
        self._workspace_size: int = self._kernel.workspace_size()

    def multiply(self, left: Tensor, right: Tensor) -> Tensor:
        """Return ``left @ right`` without a graph, for float32 matrices in main memory that are not empty."""
        rows, depth = left.shape
        assert depth == right.size(0), "the kernel would read beyond the matrices"
        left = left.contiguous()
        is_transposed = right.stride() == (1, depth)
        if not is_transposed:
            right = right.contiguous()
        columns = right.size(1)
        num_threads = torch.get_num_threads()
        result = left.new_empty(rows, columns)
        workspace = left.new_empty(num_threads, self._workspace_size)  # torch allocates it, so that budgets count it
        addresses = (tensor.data_ptr() for tensor in (left, right, result, workspace))
        call = _Call(*addresses, rows, columns, depth, is_transposed, num_threads, self._kernel.run_on_threads)
        self._kernel.run(ctypes.byref(call))
        return result


@functools.cache
def native_product() -> NativeProduct | None:
    """Return the kernel, which the first call builds; None if it cannot be had."""
    try:
        return NativeProduct()
    except BuildFailed as error:
        logging.getLogger("wavelet").info("Frozen layers use torch's products, because %s.", str(error))
        return None


@functools.cache
def is_faster_than_torch() -> bool:
    """Whether this is an AMD processor with AVX-512 on which torch uses MKL, which is tuned for Intel's."""
    if torch.backends.cpu.get_cpu_capability() != "AVX512" or not torch.backends.mkl.is_available():
        return False
    try:
        return "AuthenticAMD" in Path("/proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        return False
