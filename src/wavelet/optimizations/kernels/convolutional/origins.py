"""Tracks which tensors are the unchanged result of a normalization, so that later operators can fuse with it."""

from __future__ import annotations

import weakref
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet._utils._torch.tensors import version_of
from wavelet.devices.convolutional.fusion import Normalized
from wavelet.devices.convolutional.strides import is_channels_last

_Stamp = list[tuple[int, bool, bool]]


class _Known(NamedTuple):
    """The entry for one tensor of images.

    Args:
        reference: A weak reference to the images, whose callback removes this entry once they are freed.
        stamp: The version counter and the autograd flags of the images and of each operand, which show a later change.
    """

    reference: weakref.ref[Tensor]
    origin: Normalized
    stamp: _Stamp


class Origins:
    """Remembers for each result of a normalization how it was computed, for as long as that result lives.

    Such a result is called ``images``. Its ``origin`` holds the normalization's input and parameters, and any residual
    and activation that followed. A later operator can recompute the images from the origin instead of saving them.

    Nothing is tracked under saved-tensor hooks, since a checkpointed block must do the same when it is recomputed.
    """

    def __init__(self) -> None:
        self._known: dict[int, _Known] = {}  # by the ids of the images

    def add(self, images: Tensor, origin: Normalized) -> Tensor:
        """Record the origin of ``images``, and return the images."""
        if images.requires_grad and saved_tensor_hooks() is None:
            reference = weakref.ref(images, partial(self._known.pop, id(images)))
            self._known[id(images)] = _Known(reference, origin, _stamp(images, origin))
        return images

    def of(self, images: Any) -> Normalized | None:
        """Return the origin of ``images``; None if it is unknown, or if the images or its operands have changed."""
        if id(images) not in self._known or not torch.is_grad_enabled() or saved_tensor_hooks() is not None:
            return None
        _, origin, stamp = self._known[id(images)]
        if type(images) is not Tensor or stamp != _stamp(images, origin):
            return None
        return origin if is_channels_last(images) else None  # other code may have needed the usual strides

    def forget(self, images: Tensor) -> None:
        """Drop the recorded origin of ``images``, and with it the references to its operands."""
        del self._known[id(images)]

    def clear(self) -> None:
        """Let go of all operands, which the backward could otherwise not free."""
        self._known.clear()


def _stamp(images: Tensor, origin: Normalized) -> _Stamp:
    tensors = images, *origin.operands()
    return [(version_of(tensor), tensor.requires_grad, tensor.is_leaf) for tensor in tensors if tensor is not None]
