"""Bindings for the convolution kernels ``blocks.cpp`` and ``depthwise.cpp``, which take the same arguments."""

from collections.abc import Iterable
from typing import Any, ClassVar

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
from wavelet.devices.convolutional.normalization import Unnormalized
from wavelet.devices.convolutional.sliding_windows import WIDEST_VECTOR, WINDOW_FIELDS, SquareWindow

_CONVOLVE, _DIFFERENTIATE = range(2)
_DEPTHWISE_SIZES = 3, 5, 7
_TRIAL_CHANNELS = 19
"""The channels in the self-test. They fill the widest SIMD vector, and leave a remainder."""


class NativeConvolution(ImageLibrary):
    """Computes a convolution and its gradients.

    ``window`` holds the kernel size, the stride and the padding, and ``gradient`` is the gradient of the output.
    """

    trial_filters: ClassVar[tuple[int, int]]
    """The number of filters in the self-test, and the channels of each filter."""
    structure = call_structure(
        ("input", "weight", "bias", "output", "grad_input", "grad_weight", "statistics"),  # pointers
        (*WINDOW_FIELDS, "out_channels"),  # integers
        ("lowest", "highest"),  # doubles: the bounds to which the ReLU clamps
    )

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None, window: SquareWindow) -> Tensor:
        """Return the same result as ``F.conv2d``."""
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
        """Return the gradients of the images and of the weight, with None where ``needs`` is false.

        If ``origin`` is given, ``images`` is the tensor before the BatchNorm and the ReLU that precede the convolution.
        The kernel applies both again, with the statistics and the bounds in ``origin``. The first result is still the
        gradient of the convolution's own input, which comes after the BatchNorm and the ReLU.
        """
        needs_images, needs_weight = needs
        grad_input = empty_images(*images.shape) if needs_images else None
        grad_weight = weight.new_empty(weight.shape) if needs_weight else None
        # In a backward, the kernel reads the output's gradient from the field ``output``.
        operands = {"input": channels_last(images), "weight": weight.contiguous(), "output": channels_last(gradient)}
        results = {"grad_input": grad_input, "grad_weight": grad_weight}
        if origin is not None:
            operands |= origin._asdict()
        self._run(_DIFFERENTIATE, **operands, **results, **window.fields(images.shape), out_channels=weight.size(0))
        return grad_input, grad_weight

    def _trial(self) -> Iterable[tuple[Any, Tensor]]:
        images = trial_values(2, _TRIAL_CHANNELS, 7, 9).requires_grad_()
        weight = trial_values(*self.trial_filters, 3, 3).requires_grad_()
        bias, window = trial_values(len(weight)), SquareWindow(3, 2, 1)
        groups = _TRIAL_CHANNELS // weight.size(1)
        output = unrounded_convolution(
            images, weight, bias, stride=window.stride, padding=window.padding, groups=groups
        )
        wanted = output, *torch.autograd.grad(output, (images, weight), output)
        gradients = self.gradients(output, images, weight, window, (True, True))
        return zip((self.convolve(images, weight, bias, window), *gradients), wanted, strict=True)


class NativeBlocks(NativeConvolution):
    """Convolves without groups, and with a padding of at most half the window's size.

    The kernel computes the output's pixels in blocks that stay in the CPU's cache, which gives the class its name.
    `gradients` accepts an ``origin`` only for 1 × 1 filters at stride 1.
    """

    name = "blocks"
    trial_filters = 43, _TRIAL_CHANNELS


class NativeDepthwise(NativeConvolution):
    """Convolves with one filter for each channel."""

    name = "depthwise"
    trial_filters = _TRIAL_CHANNELS, 1

    @staticmethod
    def takes(channels: int, window: SquareWindow) -> bool:
        """Whether the kernel supports this number of channels and this window."""
        return channels >= WIDEST_VECTOR and window.size in _DEPTHWISE_SIZES and window.is_native
