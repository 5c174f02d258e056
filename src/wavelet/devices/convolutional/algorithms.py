"""The ways to compute a convolution and its gradients, and which of them suits a call."""

import math

import torch
from torch import Tensor

from wavelet._utils._torch import processor
from wavelet.devices.convolutional import winograd
from wavelet.devices.convolutional.convolution import NativeDepthwise
from wavelet.devices.convolutional.library import channels_last, empty_images
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.convolutional.normalization import Unnormalized
from wavelet.devices.convolutional.sliding_windows import WIDEST_VECTOR, SquareWindow
from wavelet.devices.products import native as products
from wavelet.devices.products.split import SplitProduct

Needs = tuple[bool, bool]
"""Whether the gradient of the images is needed, and whether that of the weight is."""

ConvolutionGradients = tuple[Tensor | None, Tensor | None]

MIN_WINOGRAD_CHANNELS = 24
"""The fewest input and output channels for Winograd's algorithm. With 16, its transforms take as long as they save."""

_MIN_WINOGRAD_SIDE = 3
"""Smaller images fill at most a quarter of a tile."""

_MAX_THIN_CHANNELS = 128
"""The limit for `InBlocks` on a weight matrix's shorter side. Above it, torch's product runs near peak speed."""

_MAX_THIN_WEIGHT = 160_000
"""The limit for `InBlocks` on a weight's elements. Each thread rereads the weight per block, and holds a gradient."""

_MAX_FOLDED_SIDE = 3
"""With larger filters at a stride, such as a GAN's, `InBlocks` is slower than torch's kernel."""

_MIN_BUSY = 0.75
"""With a smaller share of the threads at work, torch's kernel is as fast."""

_SINGLE_PIXELS = SquareWindow(1, 1, 0)

_MAX_UNFOLDED_GROWTH = 16
"""How many times as large as the weight the unfolded images may be. Torch's kernel copies the weight instead."""

_NUM_SAMPLED_FILTERS = 8
"""The number of filters that `_is_designed` inspects. One is too few, as a pretrained layer may have dead channels."""


class DirectSum:
    """Torch's own convolution, and the base class of the other algorithms. No method records an autograd graph.

    Args:
        kernels: Wavelet's compiled libraries, which the subclasses call.
        window: The kernel size, the stride and the padding, each of which is the same for the height and the width.
    """

    def __init__(self, kernels: ImageKernels, window: SquareWindow, groups: int = 1) -> None:
        self._kernels = kernels
        self._window = window
        self._groups = groups

    def in_torch(self) -> DirectSum:
        """Return torch's kernel for the same call, which also takes operands in float64."""
        return InSlices(self._kernels, self._window, self._groups)

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return the same result as ``F.conv2d``."""
        return torch.conv2d(images, weight, bias, self._window.stride, self._window.padding, groups=self._groups)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        """Return the gradients of the images and of the weight, with None for one that is not needed."""
        _, stride, padding = self._window
        grad_images, grad_weight, _ = torch.ops.aten.convolution_backward(
            *(gradient, images, weight, None, [stride] * 2, [padding] * 2),
            dilation=[1, 1],
            transposed=False,
            output_padding=[0, 0],
            groups=self._groups,
            output_mask=[*needs, False],
        )
        needs_images, needs_weight = needs
        return grad_images if needs_images else None, grad_weight if needs_weight else None

    def gradients_behind(
        self, gradient: Tensor, images: Tensor, origin: Unnormalized, weight: Tensor, needs: Needs
    ) -> ConvolutionGradients | None:
        """Like `gradients`, but ``images`` is the input of the BatchNorm that precedes the convolution.

        ``origin`` holds the BatchNorm's statistics and the ReLU's bounds, from which the kernel recomputes the
        convolution's input. Return None if this algorithm needs the BatchNorm's output to be computed first.
        """
        return None


class InSlices(DirectSum):
    """Torch's convolution, on a few channels at a time in float64, where it copies the images for each filter tap."""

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
        grad_images, grad_weight = (None if chunks[0] is None else torch.cat(chunks, 1) for chunks in parts)
        return grad_images, grad_weight

    def _slices(self, images: Tensor, weight: Tensor) -> list[tuple[Tensor, Tensor]]:
        if images.dtype != torch.float64 or self._groups > 1:  # torch processes the groups one by one anyway
            return [(images, weight)]
        num_taps = self._window.size**2
        return list(zip(images.chunk(num_taps, 1), weight.chunk(num_taps, 1), strict=True))


class Winograd(DirectSum):
    """Winograd's algorithm, for 3 × 3 filters at stride 1.

    A call with huge values falls back to torch, since their rounding errors would spread over their tiles.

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
        # Compute the images' gradient even if it is not needed, since only that call checks for huge gradient values.
        grad_images = None if self._has_refused_images else kernel.input_gradient(gradient, weight, padding)
        if grad_images is None:
            return super().gradients(gradient, images, weight, needs)
        grad_weight = kernel.weight_gradient(gradient, images, padding) if needs_weight else None
        if needs_weight and grad_weight is None:
            del grad_images  # free it first, since a budget has not measured it together with torch's result
            return super().gradients(gradient, images, weight, needs)
        return grad_images if needs_images else None, grad_weight


class Depthwise(DirectSum):
    """Depthwise convolution, which has one filter per channel."""

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        return self._kernels.depthwise.convolve(images, weight, bias, self._window)

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        return self._kernels.depthwise.gradients(gradient, images, weight, self._window, needs)

    def gradients_behind(
        self, gradient: Tensor, images: Tensor, origin: Unnormalized, weight: Tensor, needs: Needs
    ) -> ConvolutionGradients | None:
        return self._kernels.depthwise.gradients(gradient, images, weight, self._window, needs, origin)


class InBlocks(DirectSum):
    """Convolves blocks of pixels. It suits small weights, for which a product or torch's kernel is memory-bound."""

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
    """Computes a 1 × 1 convolution without padding as a matrix product, with a row for each pixel.

    A program may let torch round its float32 products but not its convolutions, as the precision ``"medium"`` does.
    A call that none of our kernels takes then gets torch's convolution.

    Args:
        tiles: The kernel for AMX, if the products may use it.
    """

    def __init__(
        self, kernels: ImageKernels, window: SquareWindow, groups: int = 1, *, tiles: SplitProduct | None = None
    ) -> None:
        super().__init__(kernels, window, groups)
        self._tiles = tiles

    def convolve(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        output = self._convolve_by_product(images, weight, bias) if self._has_product() else None
        return super().convolve(images, weight, bias) if output is None else output

    def gradients(self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs) -> ConvolutionGradients:
        found = self._gradients_by_products(gradient, images, weight, needs) if self._has_product() else None
        return super().gradients(gradient, images, weight, needs) if found is None else found

    def _convolve_by_product(self, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor | None:
        windows = self._unfold(images)
        product = self._multiply(_as_matrix(windows), weight.flatten(1).t(), bias, is_backward=False)
        return None if product is None else _as_images(product, windows)

    def _gradients_by_products(
        self, gradient: Tensor, images: Tensor, weight: Tensor, needs: Needs
    ) -> ConvolutionGradients | None:
        needs_images, needs_weight = needs
        rows = _as_matrix(gradient)
        grad_images = grad_weight = None
        if needs_weight:
            if (product := self._multiply(rows.t(), _as_matrix(self._unfold(images)), None, is_backward=True)) is None:
                return None
            grad_weight = product.view(weight.shape).detach()
        if needs_images:
            if (product := self._multiply(rows, weight.flatten(1), None, is_backward=True)) is None:
                return None
            grad_images = self._fold(_as_images(product, gradient), images.shape)
        return grad_images, grad_weight

    def _has_product(self) -> bool:
        """Whether `_multiply` may succeed. Otherwise the images need not be unfolded."""
        return self._tiles is not None or not _torch_rounds_products()

    def _multiply(self, left: Tensor, right: Tensor, bias: Tensor | None, *, is_backward: bool) -> Tensor | None:
        """Return ``left @ right + bias``, or None if only a product that rounds its factors could compute it."""
        if self._tiles is not None:
            product = self._tiles.try_multiply(left, right, bias, is_backward=is_backward)
            if product is not None:
                return product
        if products.is_faster_than_torch() and (kernel := products.native_product()):
            return kernel.multiply(left, right, bias)
        if _torch_rounds_products():
            return None
        return left @ right if bias is None else torch.addmm(bias, left, right)

    def _unfold(self, images: Tensor) -> Tensor:
        stride = self._window.stride
        return images if stride == 1 else images[:, :, ::stride, ::stride]

    def _fold(self, gradient: Tensor, shape: torch.Size) -> Tensor:
        if self._window.stride == 1:
            return gradient
        grad_images = empty_images(*shape).zero_()
        self._unfold(grad_images).copy_(gradient)
        return grad_images


class Unfolded(Pointwise):
    """Computes a 3 × 3 convolution as a matrix product, with a row for each window (im2col)."""

    def _unfold(self, images: Tensor) -> Tensor:
        return self._kernels.windows.unfold(images, self._window)

    def _fold(self, gradient: Tensor, shape: torch.Size) -> Tensor:
        return self._kernels.windows.fold(gradient, shape, self._window)


def algorithm_for(images: Tensor, weight: Tensor, window: SquareWindow, groups: int) -> type[DirectSum]:
    """Choose the algorithm for a convolution, whose arguments must be valid and not empty."""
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


def _suits_blocks(weight: Tensor, window: SquareWindow) -> bool:
    if processor.current().has_apple_unit:  # torch's products use the matrix unit, and our loops do not
        return False
    out_channels, size = weight.size(0), weight.numel()
    is_thin = min(out_channels, size // out_channels) <= _MAX_THIN_CHANNELS
    return is_thin and size <= _MAX_THIN_WEIGHT and 2 * window.padding <= window.size


def _gains_from_folding(images: Tensor, window: SquareWindow) -> bool:
    """Whether `InBlocks` is faster than torch for a window other than 1 × 1 at stride 1.

    Torch's kernel is slow only for the input's gradient at a stride. Each of our threads needs whole images.
    """
    count, channels, *_ = images.shape
    threads = torch.get_num_threads()
    if window.stride == 1 or window.size > _MAX_FOLDED_SIDE or channels < WIDEST_VECTOR:
        return False
    return count >= _MIN_BUSY * threads * math.ceil(count / threads)


def _has_filters_for_winograd(weight: Tensor, window: SquareWindow) -> bool:
    if processor.current().has_apple_unit:  # torch is then faster, even with four times the multiplications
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
    """Whether a weight looks handcrafted and not learned: each sampled filter has a zero or a repeated value.

    Examples are masked filters and those that count pixels. Their users rely on exact zeros and whole numbers, which
    Winograd's algorithm would turn into noise.
    """
    filters = weight.detach().diagonal()[..., :_NUM_SAMPLED_FILTERS].flatten(0, 1).t().tolist()
    return all(0 in taps or len(set(taps)) < len(taps) for taps in filters)


def _as_matrix(images: Tensor) -> Tensor:
    return channels_last(images).permute(0, 2, 3, 1).reshape(-1, images.size(1))


def _as_images(matrix: Tensor, like: Tensor) -> Tensor:
    """Reshape rows of pixels into images. They are detached, since autograd would forbid in-place writes to a view."""
    count, _, height, width = like.shape
    return matrix.view(count, height, width, -1).permute(0, 3, 1, 2).detach()


def _torch_rounds_products() -> bool:
    return processor.current().rounding_of_float32("matmul") is not None
