"""Bindings for ``winograd.cpp``, which computes 3 × 3 convolutions by Winograd's algorithm."""

import math
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from wavelet.devices.convolutional.library import (
    ImageLibrary,
    call_structure,
    channels_last,
    empty_images,
    trial_values,
    unrounded_convolution,
    without_gaps,
)

_CONVOLVE, _CONVOLVE_FLIPPED, _WEIGHT_GRADIENT = range(3)
_TILE_SIDE = 4

MAX_PADDING = 2
"""The largest supported padding. The input's gradient is a convolution padded by this minus the forward's padding."""

MAX_SMALL_FILTERS = 128 * 256
"""With more filters than this, recomputing a weight's Winograd transform is faster than reading it from memory."""

_TILES_PER_TASK, _CHANNELS_PER_TASK = 24, 32
"""The size of a thread's task: in tiles for a small weight, and in channels for a large one."""


def num_tiles(images: Tensor) -> int:
    """Return about how many tiles a convolution of these images has."""
    count, _, height, width = images.shape
    return count * math.ceil(height / _TILE_SIDE) * math.ceil(width / _TILE_SIDE)


def num_tasks(images: Tensor, weight: Tensor) -> int:
    """Return how many threads this convolution can keep busy."""
    if _is_large(*weight.shape[:2]):
        return math.ceil(min(weight.shape[:2]) / _CHANNELS_PER_TASK)
    return math.ceil(num_tiles(images) / _TILES_PER_TASK)


class NativeWinograd(ImageLibrary):
    """Convolves with 3 × 3 filters at stride 1.

    Each method returns None if its result is not finite. `convolve` and `input_gradient` also return None if nearby
    pixels differ so much in magnitude that the smaller would be lost. `weight_gradient` relies on them for that check.
    """

    name = "winograd"
    structure = call_structure(
        ("input", "weight", "bias", "output"),
        ("images", "height", "width", "in_channels", "out_channels", "padding", "has_large_weight", "needs_direct_sum"),
    )

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None, padding: int) -> Tensor | None:
        """Return the same result as ``F.conv2d``."""
        return self._convolve(_CONVOLVE, images, weight, bias, padding)

    def input_gradient(self, gradient: Tensor, weight: Tensor, padding: int) -> Tensor | None:
        """Return the gradient of the images, given the ``gradient`` of the output."""
        return self._convolve(_CONVOLVE_FLIPPED, gradient, weight, None, MAX_PADDING - padding)

    def weight_gradient(self, gradient: Tensor, images: Tensor, padding: int) -> Tensor | None:
        """Return the gradient of the weight, given the ``gradient`` of the output."""
        channels = gradient.size(1), images.size(1)
        num_shares = 1 if _is_large(*channels) else torch.get_num_threads()
        shares = images.new_empty(num_shares, *channels, 3, 3)
        if not self._succeeds(_WEIGHT_GRADIENT, images, shares, None, channels_last(gradient), padding):
            return None
        return shares.sum(0) if num_shares > 1 else shares.squeeze_(0)

    def _convolve(
        self, operation: int, images: Tensor, weight: Tensor, bias: Tensor | None, padding: int
    ) -> Tensor | None:
        channels = weight.size(1 if operation == _CONVOLVE_FLIPPED else 0)
        output = empty_images(len(images), channels, *(side + 2 * padding - 2 for side in images.shape[2:]))
        return output if self._succeeds(operation, images, weight.contiguous(), bias, output, padding) else None

    def _succeeds(
        self, operation: int, images: Tensor, weight: Tensor, bias: Tensor | None, output: Tensor, padding: int
    ) -> bool:
        count, in_channels, height, width = images.shape
        call = self._run(
            operation,
            input=channels_last(images),
            weight=weight,
            bias=without_gaps(bias),
            output=output,
            images=count,
            height=height,
            width=width,
            in_channels=in_channels,
            out_channels=output.size(1),
            padding=padding,
            has_large_weight=_is_large(output.size(1), in_channels),
        )
        return not call.needs_direct_sum

    def _trial(self) -> Iterable[tuple[Any, Tensor]]:
        images, weight = trial_values(2, 19, 7, 9).requires_grad_(), trial_values(35, 19, 3, 3).requires_grad_()
        output = unrounded_convolution(images, weight, None, padding=1)
        wanted = output, *torch.autograd.grad(output, (images, weight), output)
        found = (
            self.convolve(images, weight, None, 1),
            self.input_gradient(output, weight, 1),
            self.weight_gradient(output, images, 1),
        )
        return zip((math.nan if result is None else result for result in found), wanted, strict=True)


def _is_large(out_channels: int, in_channels: int) -> bool:
    return out_channels * in_channels > MAX_SMALL_FILTERS
