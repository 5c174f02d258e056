"""Convolutions of bfloat16 images, computed by the kernels for float32.

A unit for bfloat16 multiplies exactly, adds in float32 and rounds once, and so does this. It pays only where an
algorithm saves more time than the copies take.
"""

import torch
from torch import Tensor

from wavelet.devices.convolutional.algorithms import ConvolutionGradients, Depthwise, DirectSum, Needs, Winograd
from wavelet.devices.convolutional.sliding_windows import SquareWindow

_MIN_WINOGRAD_CHANNELS = 128
"""With fewer input or output channels, the copies take longer than Winograd's algorithm saves."""


def gains_if_widened(kind: type[DirectSum], weight: Tensor, window: SquareWindow) -> bool:
    """Whether an algorithm in float32 is faster than torch's convolution on AVX-512 BF16."""
    if kind is Depthwise:  # torch has a fast backward only for 3 × 3 filters at stride 1
        return window.size > 3 or window.stride > 1
    return kind is Winograd and min(weight.shape[:2]) >= _MIN_WINOGRAD_CHANNELS


class Widened:
    """Runs an algorithm on float32 copies of its operands, and rounds its results."""

    def __init__(self, algorithm: DirectSum) -> None:
        self._algorithm = algorithm

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return the same result as ``F.conv2d``."""
        with torch.autocast("cpu", enabled=False):
            output = self._algorithm.convolve(images.float(), weight.float(), None if bias is None else bias.float())
        return output.to(images.dtype)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        """Return the gradients of the images and of the weight, with None for one that is not needed."""
        found = self._algorithm.gradients(gradient.float(), images.float(), weight.float(), needs)
        grad_images, grad_weight = (None if wide is None else wide.to(images.dtype) for wide in found)
        return grad_images, grad_weight
