"""Notices which memory the program knows by its address, since that memory must stay where it is."""

import sys
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from wavelet._utils._torch.ambient import never_compiled
from wavelet._utils._torch.patches import Patch, lend_attribute
from wavelet._utils._torch.tensors import is_ordinary_class

_PASSING_READERS = frozenset(
    {"wavelet", "torch", "transformers", "safetensors", "accelerate", "huggingface_hub", "peft"}
)
"""Packages that ask for every weight's address, as to find tied ones when they load or save, and then forget it."""
_known_storages: weakref.WeakSet[UntypedStorage] = weakref.WeakSet()


def has_known_address(tensor: Tensor) -> bool:
    """Whether the program has called ``data_ptr()`` on this tensor's memory while `ADDRESSES` was applied."""
    return bool(_known_storages) and tensor.untyped_storage() in _known_storages


def _noticing(original: Callable[[Any], int]) -> Callable[[Any], int]:
    @never_compiled(callees_too=True)
    def data_ptr(owner: Any) -> int:
        address = original(owner)
        caller = sys._getframe().f_back
        if caller is None or caller.f_globals.get("__name__", "").partition(".")[0] not in _PASSING_READERS:
            kind: type = type(owner)
            if kind is UntypedStorage:
                _known_storages.add(owner)
            elif is_ordinary_class(kind) and owner.layout is torch.strided:
                _known_storages.add(owner.untyped_storage())
        return address

    return data_ptr


def _install(stack: ExitStack) -> None:
    for kind in Tensor, UntypedStorage:
        lend_attribute(stack, kind, "data_ptr", _noticing(kind.data_ptr))


ADDRESSES = Patch("addresses", _install)
