"""The ways to compute a convolution and its gradients, and which of them suits a call."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from wavelet._utils._torch import processor
from wavelet.devices.convolutional import winograd
from wavelet.devices.convolutional.convolution import NativeDepthwise
from wavelet.devices.convolutional.library import channels_last, empty_images
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.convolutional.normalization import Unnormalized
from wavelet.devices.convolutional.windows import WIDEST_VECTOR, SquareWindow
from wavelet.devices.products import native as products

Needs = tuple[bool, bool]
"""Whether the gradient of the images is needed, and whether that of the weight is."""

ConvolutionGradients = tuple[Tensor | None, Tensor | None]

MIN_WINOGRAD_CHANNELS = 24
"""Of both the input and the output. With 16, the transforms take as long as they save."""

_MIN_WINOGRAD_SIDE = 3
"""Smaller images fill at most a quarter of a tile."""

_MAX_THIN_CHANNELS = 128
"""Of the narrower side of a weight as a matrix. With more, torch's matrix product is near the processor's limit."""

_MAX_THIN_WEIGHT = 160_000
"""The elements of a weight that each thread can read again for each block of pixels, and hold a gradient of."""

_MIN_BUSY = 0.75
"""With a smaller share of the threads at work, torch's kernel is as fast."""

_SINGLE_PIXELS = SquareWindow(1, 1, 0)

_MAX_UNFOLDED_GROWTH = 16
"""How many times as large as the weight the unfolded images may be. Torch's kernel copies the weight instead."""

_NUM_SAMPLED_FILTERS = 8
"""One would not do, since a pretrained layer may have dead channels."""


class DirectSum:
    """Torch's own kernel, which the other algorithms replace. No method makes a graph."""

    def __init__(self, kernels: ImageKernels, window: SquareWindow, groups: int = 1) -> None:
        self._kernels = kernels
        self._window = window
        self._groups = groups

    def in_torch(self) -> DirectSum:
        """Return torch's kernel for the same call, which also takes operands in float64."""
        return InSlices(self._kernels, self._window, self._groups)

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return what ``F.conv2d`` does."""
        return torch.conv2d(images, weight, bias, self._window.stride, self._window.padding, groups=self._groups)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        """Return those of the images and of the weight, or None for one that is not needed."""
        _, stride, padding = self._window
        of_images, of_weight, _ = torch.ops.aten.convolution_backward(
            *(gradient, images, weight, None, [stride] * 2, [padding] * 2),
            dilation=[1, 1],
            transposed=False,
            output_padding=[0, 0],
            groups=self._groups,
            output_mask=[*needs, False],
        )
        needs_images, needs_weight = needs
        return of_images if needs_images else None, of_weight if needs_weight else None

    def gradients_behind(
        self, gradient: Tensor, images: Tensor, origin: Unnormalized, weight: Tensor, needs: Needs
    ) -> ConvolutionGradients | None:
        """Return the same from the input of a BatchNorm before the convolution, or None if that must be computed."""
        return None


class InSlices(DirectSum):
    """Torch unfolds images in float64, which takes a copy for each tap. So there it gets a few channels at a time."""

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        first, *others = self._slices(images, weight)
        output = super().convolve(*first, bias)
        for operands in others:
            output += super().convolve(*operands, None)
        return output

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        slices = self._slices(images, weight)
        if len(slices) == 1:
            return super().gradients(gradient, images, weight, needs)
        parts = zip(*(DirectSum.gradients(self, gradient, *operands, needs) for operands in slices), strict=True)
        of_images, of_weight = (None if each[0] is None else torch.cat(each, 1) for each in parts)
        return of_images, of_weight

    def _slices(self, images: Tensor, weight: Tensor) -> list[tuple[Tensor, Tensor]]:
        if images.dtype != torch.float64 or self._groups > 1:  # it takes the groups one by one anyway
            return [(images, weight)]
        num_taps = self._window.size**2
        return list(zip(images.chunk(num_taps, 1), weight.chunk(num_taps, 1), strict=True))


class Winograd(DirectSum):
    """For 3 × 3 filters at stride 1. Torch repeats a call with huge values, whose errors would spread over their tiles.

    For example, ``F.normalize`` sends a gradient of 1e12 to a black region, which a direct sum multiplies by zero.
    """

    _has_refused_images = False

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        output = self._kernels.winograd.convolve(images, weight, bias, self._window.padding)
        self._has_refused_images = output is None
        return super().convolve(images, weight, bias) if output is None else output

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        kernel, padding = self._kernels.winograd, self._window.padding
        needs_images, needs_weight = needs
        # It is computed even if it is not needed, since only that call inspects the gradient.
        of_images = None if self._has_refused_images else kernel.input_gradient(gradient, weight, padding)
        if of_images is None:
            return super().gradients(gradient, images, weight, needs)
        of_weight = kernel.weight_gradient(gradient, images, padding) if needs_weight else None
        if needs_weight and of_weight is None:
            del of_images  # a budget has not measured it beside torch's
            return super().gradients(gradient, images, weight, needs)
        return of_images if needs_images else None, of_weight


class FallingBack(Winograd):
    """Runs both algorithms, and so takes as much memory as a call with any values."""

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        super().convolve(images, weight, bias)
        return DirectSum.convolve(self, images, weight, bias)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        self._has_refused_images = False
        super().gradients(gradient, images, weight, needs)
        return DirectSum.gradients(self, gradient, images, weight, needs)


class Depthwise(DirectSum):
    """For one filter per channel."""

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        return self._kernels.depthwise.convolve(images, weight, bias, self._window)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        return self._kernels.depthwise.gradients(gradient, images, weight, self._window, needs)

    def gradients_behind(
        self, gradient: Tensor, images: Tensor, origin: Unnormalized, weight: Tensor, needs: Needs
    ) -> ConvolutionGradients | None:
        return self._kernels.depthwise.gradients(gradient, images, weight, self._window, needs, origin)


class InBlocks(DirectSum):
    """For small weights, with which a matrix product or torch's kernel mostly waits for memory."""

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        return self._kernels.blocks.convolve(images, weight, bias, self._window)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        return self._kernels.blocks.gradients(gradient, images, weight, self._window, needs)

    def gradients_behind(
        self, gradient: Tensor, images: Tensor, origin: Unnormalized, weight: Tensor, needs: Needs
    ) -> ConvolutionGradients | None:
        if self._window != _SINGLE_PIXELS:
            return None
        return self._kernels.blocks.gradients(gradient, images, weight, self._window, needs, origin)


class Pointwise(DirectSum):
    """For 1 × 1 filters without padding, as a matrix product with a row for each pixel."""

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        windows = self._unfold(images)
        return _as_images(_multiply(_as_matrix(windows), weight.flatten(1).t(), bias), windows)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        needs_images, needs_weight = needs
        rows = _as_matrix(gradient)
        of_images = of_weight = None
        if needs_weight:
            of_weight = _multiply(rows.t(), _as_matrix(self._unfold(images))).view(weight.shape).detach()
        if needs_images:
            of_images = self._fold(_as_images(_multiply(rows, weight.flatten(1)), gradient), images.shape)
        return of_images, of_weight

    def _unfold(self, images: Tensor) -> Tensor:
        stride = self._window.stride
        return images if stride == 1 else images[:, :, ::stride, ::stride]

    def _fold(self, gradient: Tensor, shape: torch.Size) -> Tensor:
        if self._window.stride == 1:
            return gradient
        of_images = empty_images(*shape).zero_()
        self._unfold(of_images).copy_(gradient)
        return of_images


class Unfolded(Pointwise):
    """For 3 × 3 filters, as the same product with a row for each window."""

    def _unfold(self, images: Tensor) -> Tensor:
        return self._kernels.windows.unfold(images, self._window)

    def _fold(self, gradient: Tensor, shape: torch.Size) -> Tensor:
        return self._kernels.windows.fold(gradient, shape, self._window)


def algorithm_for(images: Tensor, weight: Tensor, window: SquareWindow, groups: int) -> type[DirectSum]:
    """Choose for a valid call that is not empty."""
    if groups > 1:
        is_depthwise = groups == images.size(1) == len(weight)
        return Depthwise if is_depthwise and NativeDepthwise.takes(groups, window) else DirectSum
    if _suits_winograd(images, weight, window):
        return Winograd
    if _suits_blocks(weight, window) and (window == _SINGLE_PIXELS or _gains_from_folding(images, window)):
        return InBlocks
    if window.size == 1 and window.padding == 0:
        return Pointwise
    if window.size != 3:
        return DirectSum
    height, width = window.output_sides(images.shape)
    has_few_pixels = len(images) * height * width <= _MAX_UNFOLDED_GROWTH * len(weight)
    return Unfolded if window.is_native and has_few_pixels else DirectSum


def bounded_algorithm_for(
    images: Tensor, weight: Tensor, window: SquareWindow, groups: int, *, is_measuring: bool
) -> type[DirectSum]:
    """Choose so that a call which ``is_measuring`` bounds the memory of those with other samples and other values."""
    if is_measuring and groups == 1 and _has_filters_for_winograd(weight, window):
        return FallingBack
    algorithm = algorithm_for(images, weight, window, groups)
    if algorithm in (Winograd, Depthwise) or window == _SINGLE_PIXELS:
        return algorithm
    return DirectSum  # the choice among the others depends on the number of samples


def _suits_blocks(weight: Tensor, window: SquareWindow) -> bool:
    if processor.has_matrix_unit():  # which torch's products reach, and our loops do not
        return False
    out_channels, size = weight.size(0), weight.numel()
    is_thin = min(out_channels, size // out_channels) <= _MAX_THIN_CHANNELS
    return is_thin and size <= _MAX_THIN_WEIGHT and 2 * window.padding <= window.size


def _gains_from_folding(images: Tensor, window: SquareWindow) -> bool:
    """Torch's kernel is slow only for the input's gradient at a stride. Each of our threads needs whole images."""
    count, channels, *_ = images.shape
    threads = torch.get_num_threads()
    if window.stride == 1 or channels < WIDEST_VECTOR:
        return False
    return count >= _MIN_BUSY * threads * math.ceil(count / threads)


def _has_filters_for_winograd(weight: Tensor, window: SquareWindow) -> bool:
    if processor.has_matrix_unit():  # a quarter of the multiplications would not make up for it
        return False
    if window.size != 3 or window.stride != 1 or window.padding > winograd.MAX_PADDING:
        return False
    return min(weight.shape[:2]) >= MIN_WINOGRAD_CHANNELS


def _suits_winograd(images: Tensor, weight: Tensor, window: SquareWindow) -> bool:
    if not _has_filters_for_winograd(weight, window) or min(images.shape[2:]) < _MIN_WINOGRAD_SIDE:
        return False
    occupies_half_the_threads = 2 * winograd.num_tasks(images, weight) >= torch.get_num_threads()
    return occupies_half_the_threads and not _is_designed(weight)


def _is_designed(weight: Tensor) -> bool:
    """Whether some filters each repeat a value, as those do that are masked or that count pixels, and no learned one.

    Their users rely on exact zeros and whole numbers, which Winograd's algorithm would turn into noise.
    """
    filters = weight.detach().diagonal()[..., :_NUM_SAMPLED_FILTERS].flatten(0, 1).t().tolist()
    return all(0 in taps or len(set(taps)) < len(taps) for taps in filters)


def _as_matrix(images: Tensor) -> Tensor:
    return channels_last(images).permute(0, 2, 3, 1).reshape(-1, images.size(1))


def _as_images(matrix: Tensor, like: Tensor) -> Tensor:
    """It is detached so that it does not count as a view, to which autograd would allow no write."""
    count, _, height, width = like.shape
    return matrix.view(count, height, width, -1).permute(0, 3, 1, 2).detach()


def _multiply(left: Tensor, right: Tensor, bias: Tensor | None = None) -> Tensor:
    if products.is_faster_than_torch() and (kernel := products.native_product()):
        return kernel.multiply(left, right, bias)
    return left @ right if bias is None else torch.addmm(bias, left, right)
