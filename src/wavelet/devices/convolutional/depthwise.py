"""Calling ``depthwise.cpp``."""

from __future__ import annotations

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
    without_gaps,
)
from wavelet.devices.convolutional.normalization import Unnormalized
from wavelet.devices.convolutional.windows import WIDEST_VECTOR, WINDOW_FIELDS, SquareWindow

_CONVOLVE, _DIFFERENTIATE = range(2)
_SIZES = 3, 5, 7


def is_native(channels: int, window: SquareWindow) -> bool:
    """Whether `NativeDepthwise` takes a call."""
    return channels >= WIDEST_VECTOR and window.size in _SIZES and window.is_native


class NativeDepthwise(ImageLibrary):
    """Convolves with one filter for each channel."""

    name = "depthwise"
    structure = call_structure(
        ("input", "weight", "bias", "output", "of_input", "of_weight", "statistics"),
        WINDOW_FIELDS,
        ("lowest", "highest"),
    )

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None, window: SquareWindow) -> Tensor:
        """Return what ``F.conv2d`` does."""
        shape = images.shape
        output = empty_images(*shape[:2], *window.output_sides(shape))
        operands = {"input": channels_last(images), "weight": weight.contiguous(), "bias": without_gaps(bias)}
        self._run(_CONVOLVE, **operands, output=output, **window.fields(shape))
        return output

    def gradients(
        self,
        gradient: Tensor,
        images: Tensor,
        weight: Tensor,
        window: SquareWindow,
        needs: tuple[bool, bool],
        origin: Unnormalized | None = None,
    ) -> tuple[Tensor | None, Tensor | None]:
        """Return those that it ``needs`` of the images and of the weight, given that of the output.

        With an ``origin``, the images are the input of a BatchNorm before the convolution.
        """
        needs_images, needs_weight = needs
        of_input = empty_images(*images.shape) if needs_images else None
        of_weight = weight.new_empty(weight.shape) if needs_weight else None
        operands = {"input": channels_last(images), "weight": weight.contiguous(), "output": channels_last(gradient)}
        if origin is not None:
            operands |= origin._asdict()
        self._run(_DIFFERENTIATE, **operands, of_input=of_input, of_weight=of_weight, **window.fields(images.shape))
        return of_input, of_weight

    def _trial(self) -> Iterable[tuple[Any, Tensor]]:
        images, weight = trial_values(2, 19, 7, 9).requires_grad_(), trial_values(19, 1, 3, 3).requires_grad_()
        window = SquareWindow(3, 2, 1)
        output = torch.conv2d(images, weight, None, window.stride, window.padding, groups=len(weight))
        wanted = output, *torch.autograd.grad(output, (images, weight), output)
        gradients = self.gradients(output, images, weight, window, (True, True))
        return zip((self.convolve(images, weight, None, window), *gradients), wanted, strict=True)
