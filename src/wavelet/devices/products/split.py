"""Building, loading and calling ``split_products.cpp``, which computes float32 products on AMX."""

import ctypes
import functools
from collections.abc import Iterator

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from wavelet._utils._torch import processor
from wavelet._utils.native import recipe
from wavelet._utils.native.compilers import BuildFailed
from wavelet.devices.building import LoadedKernel, load_kernel, load_or_warn
from wavelet.devices.products.native import CALL_FIELDS, run_product, trial_factors

_ARCH_PRCTL, _GET_PERMITTED_STATES, _TILE_DATA = 158, 0x1022, 1 << 18
"""The system call of Linux on x86-64, its request ``ARCH_GET_XCOMP_PERM``, and the bit for the tiles in its answer."""


class _Call(ctypes.Structure):
    _fields_ = (*CALL_FIELDS, ("is_backward", ctypes.c_int64), ("is_refused", ctypes.c_int64))


class SplitProduct:
    """The compiled kernel. It releases the GIL, and uses the calling thread's share of torch's threads.

    A forward takes six products of bfloat16 terms, and is as accurate as float32. A backward takes three, and errs by
    about 4e-6. The methods take float32 matrices in main memory that are not empty, and record no graph.

    Args:
        is_model: Whether to compute the tiles' instructions in software, which is slow and only for tests.

    Raises:
        BuildFailed: The kernel cannot be built or loaded on this machine.
    """

    def __init__(self, *, is_model: bool = False) -> None:
        if not (is_model or _can_run_tiles()):
            raise BuildFailed("this process cannot use AMX")
        flags = ["-DWAVELET_TILE_MODEL"] if is_model else []
        self._kernel = load_kernel(recipe.AMX_SOURCE, "wavelet_split_product", _Call, self._try, flags)

    def multiply(self, left: Tensor, right: Tensor, bias: Tensor | None = None, *, is_backward: bool = False) -> Tensor:
        """Return ``left @ right + bias``. Torch computes it if the kernel refuses the values."""
        result = self.try_multiply(left, right, bias, is_backward=is_backward)
        if result is not None:
            return result
        with torch.autocast("cpu", enabled=False):
            return left @ right if bias is None else torch.addmm(bias, left, right)

    def try_multiply(self, left: Tensor, right: Tensor, bias: Tensor | None, *, is_backward: bool) -> Tensor | None:
        """Return ``left @ right + bias``, or None if a value is not finite or huge, or a whole factor is tiny."""
        assert bias is None or bias.shape == right.shape[1:], "the kernel would read beyond the bias"
        result = left.new_empty(len(left), right.size(1))
        call = _Call(is_backward=is_backward)
        run_product(self._kernel, call, left, right, None if bias is None else bias.contiguous(), result)
        return None if call.is_refused else result

    def add_product(self, total: Tensor, left: Tensor, right: Tensor) -> None:
        """Add a backward's ``left @ right`` to a contiguous matrix in place."""
        assert (total.is_contiguous(), total.shape) == (True, (len(left), right.size(1))), "it would write beyond it"
        call = _Call(is_backward=True)
        run_product(self._kernel, call, left, right, total, total)
        if call.is_refused:
            total.addmm_(left, right)
        else:
            increment_version(total)

    def _try(self, kernel: LoadedKernel) -> Iterator[tuple[Tensor, Tensor]]:
        """Self-test the kernel: yield a forward and a backward in each layout, paired with torch's in float64."""
        self._kernel = kernel
        left, right = trial_factors()
        for factors in (left, right), (right.t(), left.t()):
            wanted = factors[0].double() @ factors[1].double() + right[0]
            for is_backward in False, True:
                found = self.try_multiply(*factors, right[0], is_backward=is_backward)
                yield torch.zeros_like(wanted) if found is None else found, wanted


@functools.cache
def split_product() -> SplitProduct | None:
    """Return the kernel, which the first call loads. If it is unavailable, warn once and return None."""
    return load_or_warn(SplitProduct, "matrix products run without Wavelet's kernel for AMX")


def suits_processor() -> bool:
    """Whether the processor has AMX, and the kernel could run on it."""
    return processor.current().has_amx and _can_run_tiles()


def _can_run_tiles() -> bool:
    variant = recipe.variant_for(processor.current().vectors)
    return recipe.has_amx_kernel(variant, recipe.this_platform()) and _has_linux_granted_tiles()


@functools.cache
def _has_linux_granted_tiles() -> bool:
    """Ask Linux itself, since the record may imitate another processor, and a wrong answer would end the process."""
    states = ctypes.c_uint64()
    request = ctypes.c_long(_ARCH_PRCTL), ctypes.c_long(_GET_PERMITTED_STATES), ctypes.byref(states)
    return ctypes.CDLL(None).syscall(*request) == 0 and bool(states.value & _TILE_DATA)
