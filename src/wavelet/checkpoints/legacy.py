"""Reads a tensor in the legacy format of `torch.save`, which torch 2.16 no longer loads with ``weights_only=True``.

The format is five pickles, of which the third describes the machine and the fourth the tensor, then the number of its
elements, and then those elements. No code of the file is run: the only names that it may refer to are replaced by our
own.
"""

import io
import pickle
import sys
from collections import OrderedDict
from functools import cache
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.serialization import save_legacy
from wavelet.checkpoints.ranks import CheckpointError

_NUM_PICKLES = 5
_MACHINE_PICKLE = 2
_TENSOR_PICKLE = 3
_COUNT_BYTES = 8
_ZIP_SIGNATURE = b"PK\x03\x04"
_STORAGE_DTYPES = {
    "BFloat16Storage": torch.bfloat16,
    "BoolStorage": torch.bool,
    "ByteStorage": torch.uint8,
    "CharStorage": torch.int8,
    "ComplexDoubleStorage": torch.complex128,
    "ComplexFloatStorage": torch.complex64,
    "DoubleStorage": torch.float64,
    "FloatStorage": torch.float32,
    "HalfStorage": torch.float16,
    "IntStorage": torch.int32,
    "LongStorage": torch.int64,
    "ShortStorage": torch.int16,
}
"""The format names a dtype by its storage class. Newer dtypes have none, and are saved as zip files."""


def is_legacy(data: bytes) -> bool:
    """Whether `torch.save` has written this in the legacy format, and not as a zip file."""
    return not data.startswith(_ZIP_SIGNATURE)


def load_legacy(data: bytes, dtype: torch.dtype) -> Tensor:
    """Return the one tensor in ``data``, with its strides.

    Raises:
        pickle.UnpicklingError: it holds anything else.
        CheckpointError: its elements do not have ``dtype``, which the checkpoint's index gives, or this machine's byte
            order. Reading them anyway would give other numbers.
    """
    stream = io.BytesIO(data)
    pickles = [_LayoutUnpickler(stream).load() for _ in range(_NUM_PICKLES)]
    saved_dtype, offset, size, stride = pickles[_TENSOR_PICKLE]
    if saved_dtype != dtype:
        raise CheckpointError(f"a tensor was saved as {saved_dtype}, but the index lists it as {dtype}")
    byte_order = "little" if pickles[_MACHINE_PICKLE]["little_endian"] else "big"
    if byte_order != sys.byteorder:
        raise CheckpointError(f"a tensor was saved as {byte_order}-endian, but this machine is {sys.byteorder}-endian")

    elements = memoryview(data)[stream.tell() + _COUNT_BYTES :]
    storage = torch.empty(len(elements) // dtype.itemsize, dtype=dtype, device="cpu")
    if len(elements):
        storage.view(torch.uint8).numpy().data[:] = elements
    return storage.as_strided(size, stride, offset)


@cache
def torch_loads_legacy() -> bool:
    """Whether torch, and so other programs, can still load that format safely."""
    stream = io.BytesIO()
    save_legacy(torch.zeros(1, device="cpu"), stream)
    try:
        torch.load(io.BytesIO(stream.getvalue()), weights_only=True)
    except pickle.UnpicklingError:
        return False
    return True


class _LayoutUnpickler(pickle.Unpickler):
    """Gives a tensor's dtype, offset, size and stride in place of the tensor."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("torch._utils", "_rebuild_tensor_v2"):
            return lambda dtype, offset, size, stride, *_: (dtype, offset, size, stride)
        if (module, name) == ("collections", "OrderedDict"):  # for its hooks, of which it has none
            return OrderedDict
        if module == "torch" and name in _STORAGE_DTYPES:
            return _STORAGE_DTYPES[name]
        raise pickle.UnpicklingError(f"a tensor refers to {module}.{name}")

    def persistent_load(self, storage_id: Any) -> Any:
        """Give a storage's dtype in place of the storage. `find_class` has put it in the place of its class."""
        _tag, dtype, *_ = storage_id
        return dtype
