"""Taking back writes to tensors that were not copied beforehand, such as parameters."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.resizing import noticing_resizes
from wavelet._utils._torch.tensors import storage_id


class WriteLog:
    """Keeps the values of each tensor from before its first write. It takes memory only for what is written."""

    def __init__(self) -> None:
        self._saved: dict[tuple[Any, ...], tuple[Tensor, Tensor]] = {}
        self._resized: set[int] = set()  # the ids of storages

    def watching(self) -> AbstractContextManager[None]:
        """Surround the code that writes."""
        return noticing_resizes(self._resized.add)

    def save(self, tensor: Tensor) -> None:
        """Copy a strided tensor that is about to be written. It may be a view."""
        with without_modes():
            if storage_id(tensor) in self._resized:  # the write fills new memory, which has no values to go back to
                return
            region = storage_id(tensor), tensor.dtype, tensor.storage_offset(), tensor.shape, tensor.stride()
            if region not in self._saved:
                alias = tensor.data
                self._saved[region] = alias, alias.clone()

    def undo(self) -> None:
        """Write the values back. The latest come first, since views may overlap."""
        while self._saved:
            _, (alias, values) = self._saved.popitem()
            is_freed = not alias.untyped_storage().nbytes()
            if not is_freed:
                with torch.inference_mode(alias.is_inference()):
                    alias.copy_(values)
