"""Calling ``blocks.cpp``."""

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
from wavelet.devices.convolutional.windows import WINDOW_FIELDS, SquareWindow

_CONVOLVE, _DIFFERENTIATE = range(2)


class NativeBlocks(ImageLibrary):
    """Convolves without groups, and with a padding of at most half the window's size."""

    name = "blocks"
    structure = call_structure(
        ("input", "weight", "bias", "output", "of_input", "of_weight", "statistics"),
        (*WINDOW_FIELDS, "out_channels"),
        ("lowest", "highest"),
    )

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None, window: SquareWindow) -> Tensor:
        """Return what ``F.conv2d`` does."""
        sizes = window.fields(images.shape)
        out_channels = weight.size(0)
        output = empty_images(sizes["images"], out_channels, sizes["out_height"], sizes["out_width"])
        operands = {"input": channels_last(images), "weight": weight.contiguous(), "bias": without_gaps(bias)}
        self._run(_CONVOLVE, **operands, output=output, **sizes, out_channels=out_channels)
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

        With an ``origin``, the images are the input of a BatchNorm before the convolution. Only 1 × 1 filters at
        stride 1 may have one.
        """
        needs_images, needs_weight = needs
        of_input = empty_images(*images.shape) if needs_images else None
        of_weight = weight.new_empty(weight.shape) if needs_weight else None
        operands = {"input": channels_last(images), "weight": weight.contiguous(), "output": channels_last(gradient)}
        results = {"of_input": of_input, "of_weight": of_weight}
        if origin is not None:
            operands |= origin._asdict()
        self._run(_DIFFERENTIATE, **operands, **results, **window.fields(images.shape), out_channels=weight.size(0))
        return of_input, of_weight

    def _trial(self) -> Iterable[tuple[Any, Tensor]]:
        images, weight = trial_values(2, 19, 7, 9).requires_grad_(), trial_values(43, 19, 3, 3).requires_grad_()
        bias, window = trial_values(43), SquareWindow(3, 2, 1)
        output = torch.conv2d(images, weight, bias, window.stride, window.padding)
        wanted = output, *torch.autograd.grad(output, (images, weight), output)
        gradients = self.gradients(output, images, weight, window, (True, True))
        return zip((self.convolve(images, weight, bias, window), *gradients), wanted, strict=True)
