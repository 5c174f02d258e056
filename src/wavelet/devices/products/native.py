"""Building, loading and calling ``products.cpp``."""

import ctypes
import functools
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from wavelet._utils._torch import processor
from wavelet._utils._torch.copy_on_write import address_of
from wavelet.devices.building import LoadedKernel, load_kernel, load_or_warn

_SOURCE = Path(__file__).with_name("products.cpp")
_TRIAL_SIZE = 71
"""The side of the square matrices in the self-test. It fills a tile in each direction, and leaves a remainder."""
CALL_FIELDS: tuple[tuple[str, Any], ...] = (
    *((name, ctypes.c_void_p) for name in ("left", "right", "addend", "result", "workspace")),
    *((name, ctypes.c_int64) for name in ("rows", "columns", "depth")),
    *((name, ctypes.c_int64) for name in ("is_left_transposed", "is_right_transposed", "num_threads")),
    ("run_on_threads", ctypes.c_void_p),
)
"""The fields with which the struct ``Call`` of each product's source begins."""


class _Call(ctypes.Structure):
    _fields_ = CALL_FIELDS


class NativeProduct:
    """The compiled kernel. It releases the GIL, and uses the calling thread's share of torch's threads.

    Raises:
        BuildFailed: The kernel cannot be built or loaded on this machine.
    """

    def __init__(self) -> None:
        self._kernel = load_kernel(_SOURCE, "wavelet_product", _Call, self._try)

    def multiply(self, left: Tensor, right: Tensor, bias: Tensor | None = None, *, is_backward: bool = False) -> Tensor:
        """Return ``left @ right + bias`` without a graph, for float32 matrices in main memory that are not empty.

        This kernel is equally precise whether or not the product ``is_backward``.
        """
        assert bias is None or bias.shape == right.shape[1:], "the kernel would read beyond the bias"
        result = left.new_empty(len(left), right.size(1))
        run_product(self._kernel, _Call(), left, right, None if bias is None else bias.contiguous(), result)
        return result

    def add_product(self, total: Tensor, left: Tensor, right: Tensor) -> None:
        """Add ``left @ right`` to a contiguous matrix in place."""
        assert (total.is_contiguous(), total.shape) == (True, (len(left), right.size(1))), "it would write beyond it"
        run_product(self._kernel, _Call(), left, right, total, total)
        increment_version(total)

    def _try(self, kernel: LoadedKernel) -> Iterable[tuple[Tensor, Tensor]]:
        """Self-test the kernel: return a product in each of the two layouts, paired with torch's in float64."""
        self._kernel = kernel
        left, right = trial_factors()
        wanted = left.double() @ right.double()
        bias = right[0]
        return [(self.multiply(left, right, bias), wanted + bias), (self.multiply(right.t(), left.t()), wanted.t())]


def trial_factors() -> tuple[Tensor, ...]:
    """Return two random matrices for a self-test, without advancing torch's generator."""
    generator = torch.Generator().manual_seed(0)
    return torch.randn(2, _TRIAL_SIZE, _TRIAL_SIZE, dtype=torch.float32, generator=generator).unbind()


def run_product(
    kernel: LoadedKernel, call: ctypes.Structure, left: Tensor, right: Tensor, addend: Tensor | None, result: Tensor
) -> None:
    """Fill in the `CALL_FIELDS` of ``call``, and let a kernel compute ``result = left @ right + addend``."""
    assert left.size(1) == len(right), "the kernel would read beyond the matrices"
    left, call.is_left_transposed = _without_gaps(left)
    right, call.is_right_transposed = _without_gaps(right)
    call.left, call.right, call.result = address_of(left), address_of(right), result.data_ptr()
    call.addend = None if addend is None else address_of(addend)
    call.rows, call.depth = left.shape
    call.columns = right.size(1)
    call.num_threads, call.run_on_threads = torch.get_num_threads(), kernel.run_on_threads
    # Torch allocates the workspace, so that budgets count it.
    workspace = left.new_empty(call.num_threads, kernel.workspace_size(ctypes.byref(call)))
    call.workspace = workspace.data_ptr()
    kernel.run(ctypes.byref(call))


def _without_gaps(matrix: Tensor) -> tuple[Tensor, bool]:
    """Return the matrix, copied if it has gaps in memory, and whether the result is column-major."""
    if not matrix.is_contiguous() and matrix.stride() == (1, len(matrix)):
        return matrix, True
    return matrix.contiguous(), False


@functools.cache
def native_product() -> NativeProduct | None:
    """Return the kernel, which the first call loads. If it is unavailable, warn once and return None."""
    return load_or_warn(NativeProduct, "linear layers run without Wavelet's kernel")


def is_faster_than_torch() -> bool:
    """Whether this is an AMD processor with AVX-512 on which torch uses MKL, which is tuned for Intel's."""
    cpu = processor.current()
    return cpu.vectors == "AVX512" and cpu.mkl_vendor == "AuthenticAMD"
