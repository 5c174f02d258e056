"""Bindings for the C++ kernels that slide a window over images: max pooling and unfolding."""

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.devices.convolutional.library import (
    ImageLibrary,
    call_structure,
    channels_last,
    empty_images,
    trial_values,
)

_POOL, _DIFFERENTIATE_POOL, _UNFOLD, _FOLD = range(4)

_MAX_SIZE = 15
"""The longest side of a window, so that a position inside the window fits into one byte."""

WIDEST_VECTOR = 16
WINDOW_FIELDS = "images", "height", "width", "channels", "out_height", "out_width", "size", "stride", "padding"


class SquareWindow(NamedTuple):
    """How a convolution or a pooling slides along both sides of an image."""

    size: int
    stride: int
    padding: int

    def output_sides(self, shape: Sequence[int]) -> list[int]:
        """Return the height and the width of the result for images of this shape."""
        return [(side + 2 * self.padding - self.size) // self.stride + 1 for side in shape[2:]]

    def fields(self, shape: Sequence[int]) -> dict[str, int]:
        """Return the `WINDOW_FIELDS` of a call on images of this shape."""
        count, channels, height, width = shape
        values = count, height, width, channels, *self.output_sides(shape), *self
        return dict(zip(WINDOW_FIELDS, values, strict=True))

    @property
    def is_native(self) -> bool:
        """Whether `NativeWindows` supports this window."""
        return 0 < self.size <= _MAX_SIZE and self.stride in (1, 2) and 0 <= 2 * self.padding <= self.size


class NativeWindows(ImageLibrary):
    """Computes max pooling and its gradient, and unfolds windows."""

    name = "sliding_windows"
    structure = call_structure(("input", "output", "winners", "grad_input"), WINDOW_FIELDS)

    def pool(self, images: Tensor, window: SquareWindow) -> tuple[Tensor, Tensor]:
        """Return the result of ``F.max_pool2d``, and the position of each maximum in its window."""
        count, channels = images.shape[:2]
        sides = window.output_sides(images.shape)
        output = empty_images(count, channels, *sides)
        padded_channels = math.ceil(channels / WIDEST_VECTOR) * WIDEST_VECTOR
        winners = images.new_empty((count, *sides, padded_channels), dtype=torch.uint8)
        self._slide(_POOL, images.shape, window, input=channels_last(images), output=output, winners=winners)
        return output, winners

    def pool_gradient(self, gradient: Tensor, winners: Tensor, shape: Sequence[int], window: SquareWindow) -> Tensor:
        """Return the gradient of the input of `pool`, given that input's ``shape`` and the maxima's positions.

        ``winners`` holds those positions, as `pool` has returned them.
        """
        grad_input = empty_images(*shape)
        operands = {"output": channels_last(gradient), "winners": winners.contiguous()}
        self._slide(_DIFFERENTIATE_POOL, shape, window, **operands, grad_input=grad_input)
        return grad_input

    @staticmethod
    def pool_indices(winners: Tensor, shape: Sequence[int], window: SquareWindow) -> Tensor:
        """Return the indices of ``F.max_pool2d``, given the ``winners`` that `pool` has found in images of a shape."""
        _, channels, _, width = shape
        taps = winners[..., :channels].permute(0, 3, 1, 2).long()
        tops, lefts = (torch.arange(side, device="cpu") * window.stride - window.padding for side in taps.shape[2:])
        return ((tops[:, None] + taps // window.size) * width + lefts + taps % window.size).contiguous()

    def unfold(self, images: Tensor, window: SquareWindow) -> Tensor:
        """Return images in which each pixel holds a window of size 3, in the order of a weight's row."""
        output = empty_images(len(images), images.size(1) * window.size**2, *window.output_sides(images.shape))
        self._slide(_UNFOLD, images.shape, window, input=channels_last(images), output=output)
        return output

    def fold(self, gradient: Tensor, shape: Sequence[int], window: SquareWindow) -> Tensor:
        """Return the gradient of the images that were unfolded, which had this shape."""
        grad_input = empty_images(*shape)
        self._slide(_FOLD, shape, window, output=channels_last(gradient), grad_input=grad_input)
        return grad_input

    def _slide(self, operation: int, shape: Sequence[int], window: SquareWindow, **tensors: Tensor | None) -> None:
        self._run(operation, **tensors, **window.fields(shape))

    def _trial(self) -> Iterable[tuple[Any, Tensor]]:
        images, window = trial_values(2, 19, 7, 9).requires_grad_(), SquareWindow(3, 2, 1)
        pooled, winners = self.pool(images, window)
        wanted = torch.max_pool2d(images, *window)
        yield pooled, wanted
        yield self.pool_gradient(pooled, winners, images.shape, window), torch.autograd.grad(wanted, images, pooled)[0]

        unfolded = self.unfold(images, window)
        wanted = F.unfold(images, window.size, padding=window.padding, stride=window.stride).view(unfolded.shape)
        yield unfolded, wanted
        yield self.fold(unfolded, images.shape, window), torch.autograd.grad(wanted, images, unfolded)[0]
