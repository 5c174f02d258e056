"""Building, loading and calling one C++ source of this package."""

import ctypes
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor

from wavelet._utils._torch.copy_on_write import address_of
from wavelet.devices.building import LoadedKernel, load_kernel

_FOLDER = Path(__file__).parent
_CPU = torch.device("cpu")
_NO_TENSORS = int, float, type(None)
"""The types of the fields that are not tensors. ``isinstance`` is faster for these than for ``Tensor``."""


def call_structure(pointers: Sequence[str], integers: Sequence[str], doubles: Sequence[str] = ()) -> type[Any]:
    """Return the ctypes mirror of a source's ``Call`` struct, given the fields that follow the four common ones.

    ``pointers``, ``integers`` and ``doubles`` are the names of the fields of each type, in the struct's order.
    """
    fields = [
        ("num_threads", ctypes.c_int64),
        ("run_on_threads", ctypes.c_void_p),
        ("workspace", ctypes.c_void_p),
        ("operation", ctypes.c_int64),
        *((name, ctypes.c_void_p) for name in pointers),
        *((name, ctypes.c_int64) for name in integers),
        *((name, ctypes.c_double) for name in doubles),
    ]
    return type("Call", (ctypes.Structure,), {"_fields_": fields, "__slots__": ()})


class ImageLibrary(ABC):
    """The base class for the bindings of one C++ source.

    A call releases the GIL, uses the calling thread's share of torch's threads, and records no autograd graph.

    The methods take float32 CPU tensors in any layout, and assume that their shapes match and are not empty.

    Attributes:
        name: The name of the C++ file without its suffix. The library exports the function ``wavelet_<name>``.
        structure: The ctypes mirror of that function's argument, from `call_structure`.

    Raises:
        BuildFailed: The library cannot be built or loaded on this machine.
    """

    name: ClassVar[str]
    structure: ClassVar[type[Any]]

    def __init__(self) -> None:
        self._kernel = load_kernel(_FOLDER / f"{self.name}.cpp", f"wavelet_{self.name}", self.structure, self._try)

    @abstractmethod
    def _trial(self) -> Iterable[tuple[Any, Tensor]]:
        """Self-test the kernel: return the results of a small call, each paired with torch's."""

    def _try(self, kernel: LoadedKernel) -> Iterable[tuple[Tensor, Tensor]]:
        self._kernel = kernel
        return self._trial()

    def _run(self, operation: int, **fields: Any) -> Any:
        """Run an operation of the kernel, and return its ``Call`` struct. Fields that are left out are zero.

        No tensor is asked for write access, which would copy a weight that a tape holds. So a result must be new, or
        be passed as its ``data_ptr()``.
        """
        values = {
            name: value if isinstance(value, _NO_TENSORS) else address_of(value) for name, value in fields.items()
        }
        call = self.structure(torch.get_num_threads(), self._kernel.run_on_threads, None, operation, **values)
        if num_floats := self._kernel.workspace_size(ctypes.byref(call)):
            workspace = torch.empty(num_floats, dtype=torch.float32, device=_CPU)
            call.workspace = workspace.data_ptr()
        self._kernel.run(ctypes.byref(call))
        return call


def channels_last(images: Tensor) -> Tensor:
    """Return images in the kernels' layout."""
    return images.contiguous(memory_format=torch.channels_last)


def empty_images(*shape: int) -> Tensor:
    """Return uninitialized float32 images in the channels-last layout."""
    return torch.empty(shape, dtype=torch.float32, device=_CPU, memory_format=torch.channels_last)


def without_gaps(vector: Tensor | None) -> Tensor | None:
    """Return an optional tensor as a contiguous one."""
    return None if vector is None else vector.contiguous()


def trial_values(*shape: int) -> Tensor:
    """Return random values for a self-test, without advancing torch's generator."""
    return torch.randn(shape, dtype=torch.float32, generator=torch.Generator().manual_seed(0))


def unrounded_convolution(images: Tensor, weight: Tensor, bias: Tensor | None, **settings: int) -> Tensor:
    """Return torch's result for a self-test, by way of float64, which no precision setting lowers."""
    return torch.conv2d(images.double(), weight.double(), None if bias is None else bias.double(), **settings).float()
