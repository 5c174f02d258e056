"""Remembering which images of a forward are the unchanged result of a normalization."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet._utils._torch.tensors import version_of
from wavelet.waves.kernels.convolutional.functions import Normalized
from wavelet.waves.kernels.layout.strides import is_channels_last


class Origins:
    """Holds the origin of some images for as long as those live.

    Under saved-tensor hooks it knows none, since a checkpointed block must do the same when it is recomputed.
    """

    def __init__(self) -> None:
        self._known: Any = WeakTensorKeyDictionary()

    def add(self, images: Tensor, origin: Normalized) -> Tensor:
        """Note how they came about, and return them."""
        if images.requires_grad and saved_tensor_hooks() is None:
            self._known[images] = origin, _stamp(images, origin)
        return images

    def of(self, images: Any) -> Normalized | None:
        """Return their origin, unless they or its operands have changed since."""
        if type(images) is not Tensor or not torch.is_grad_enabled() or saved_tensor_hooks() is not None:
            return None
        origin, stamp = self._known.get(images, (None, None))
        if origin is None or stamp != _stamp(images, origin):
            return None
        return origin if is_channels_last(images) else None  # other code may have needed the usual strides

    def forget(self, images: Tensor) -> None:
        """Let go of the operands of some images that were added."""
        del self._known[images]

    def clear(self) -> None:
        """Let go of all operands, which the backward could otherwise not free."""
        self._known.clear()


def _stamp(images: Tensor, origin: Normalized) -> list[tuple[int, bool, bool]]:
    tensors = (tensor for tensor in (images, *origin.operands()) if tensor is not None)
    return [(version_of(tensor), tensor.requires_grad, tensor.is_leaf) for tensor in tensors]
