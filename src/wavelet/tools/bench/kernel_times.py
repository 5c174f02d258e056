"""Times each kernel that this machine would use beside torch's, on a typical layer: a forward and its backward."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils.turns import Spread, speedups, take_turns
from wavelet.devices.allocator import MemoryReuse
from wavelet.devices.attention.function import RangedAttention, Settings
from wavelet.devices.attention.native import native_attention
from wavelet.devices.attention.problem import Dropout, Ranges
from wavelet.devices.convolutional.algorithms import DirectSum, algorithm_for
from wavelet.devices.convolutional.library import channels_last
from wavelet.devices.convolutional.native import ImageKernels, image_kernels
from wavelet.devices.convolutional.normalization import NormSettings
from wavelet.devices.convolutional.sliding_windows import SquareWindow
from wavelet.devices.products import selection
from wavelet.tools.report.meters import seconds_of

_WARM_UP = 2
_LOSING = 0.97
"""A kernel loses if its median speed is below this share of torch's, and no round has been faster than torch."""
_DROPOUT = 0.1
_EPSILON = 1e-5
_BOTH = True, True
_IMAGES, _SIDE = 16, 28
_CONVOLUTIONS = {
    "3 × 3 convolution": (128, 128, SquareWindow(3, 1, 1), 1),
    "thin 1 × 1 convolution": (32, 192, SquareWindow(1, 1, 0), 1),
    "depthwise convolution": (192, 192, SquareWindow(3, 1, 1), 192),
}
"""The channels of the input and of the output, the window and the groups, as in ResNet-18 and MobileNetV2."""


@dataclass(frozen=True)
class KernelTime:
    """The milliseconds of one kernel and of torch's. ``option`` is the engine's switch for it."""

    kernel: str
    option: str
    milliseconds: Spread
    torchs_milliseconds: Spread
    speed: Spread
    loses: bool


class _Pair(NamedTuple):
    kernel: str
    option: str
    ours: Callable[[], object]
    torchs: Callable[[], object]


def time_kernels(rounds: int) -> list[KernelTime]:
    """Let each kernel and torch's take turns, on torch's current threads."""
    pairs = [*_attention(), *_product()]
    if kernels := image_kernels():
        pairs += *_convolutions(kernels), _normalization(kernels), _pooling(kernels)
    reuse = MemoryReuse()  # as in an engine, where no result takes new pages from the system
    reuse.start()
    try:
        return [_time(pair, rounds) for pair in pairs]
    finally:
        reuse.stop()


def _time(pair: _Pair, rounds: int) -> KernelTime:
    steps = {"ours": pair.ours, "torchs": pair.torchs}
    times = take_turns(steps, _WARM_UP + rounds, lambda way, _: 1000 * seconds_of(steps[way]))
    ours, torchs = (times[way][_WARM_UP:] for way in steps)
    ratios = speedups(ours, over=torchs)
    speed = Spread.of(ratios)
    loses = speed.median < _LOSING and max(ratios) < 1
    return KernelTime(pair.kernel, pair.option, Spread.of(ours), Spread.of(torchs), speed, loses)


def _differentiate(output: Tensor, *inputs: Tensor) -> None:
    torch.autograd.grad(output, inputs, output.detach())


def _images(channels: int) -> Tensor:
    return channels_last(torch.randn(_IMAGES, channels, _SIDE, _SIDE))


def _attention() -> Iterator[_Pair]:
    """Yield attention with BERT's head sizes. It has dropout, with which Wavelet uses its kernel on every machine."""
    if (kernel := native_attention()) is None:
        return
    num_tokens, size = 256, 64
    inputs = query, key, value = [torch.randn(4, 12, num_tokens, size, requires_grad=True) for _ in range(3)]
    ranges = Ranges.without_mask(num_tokens, num_tokens, is_causal=False)
    settings = Settings(kernel, ranges, size**-0.5, Dropout(_DROPOUT))
    yield _Pair(
        "attention with dropout",
        "fast_attention",
        lambda: _differentiate(RangedAttention.apply(*inputs, None, settings), *inputs),
        lambda: _differentiate(F.scaled_dot_product_attention(query, key, value, dropout_p=_DROPOUT), *inputs),
    )


def _product() -> Iterator[_Pair]:
    """Yield the products of BERT's first feed-forward layer, on the tokens of a short batch."""
    if (kernel := selection.faster_kernel()) is None:
        return
    tokens, weight, gradient = torch.randn(512, 768), torch.randn(3072, 768), torch.randn(512, 3072)
    products = (tokens, weight.t(), False), (gradient, weight, True), (gradient.t(), tokens, True)
    yield _Pair(
        "linear layer",
        "fast_products",
        lambda: [kernel.multiply(left, right, is_backward=is_backward) for left, right, is_backward in products],
        lambda: [left @ right for left, right, _ in products],
    )


def _convolutions(kernels: ImageKernels) -> Iterator[_Pair]:
    for name, (channels, out_channels, window, groups) in _CONVOLUTIONS.items():
        images, weight = _images(channels), torch.randn(out_channels, channels // groups, window.size, window.size)
        ours = algorithm_for(images, weight, window, groups)(kernels, window, groups)
        if type(ours) is not DirectSum:
            steps = (_convolving(algorithm, images, weight) for algorithm in (ours, ours.in_torch()))
            yield _Pair(name, "fast_convolutions", *steps)


def _convolving(algorithm: DirectSum, images: Tensor, weight: Tensor) -> Callable[[], object]:
    return lambda: algorithm.gradients(algorithm.convolve(images, weight, None), images, weight, _BOTH)


def _normalization(kernels: ImageKernels) -> _Pair:
    kernel, images = kernels.normalization, _images(128).requires_grad_()
    weight, bias = (torch.randn(images.size(1), requires_grad=True) for _ in range(2))

    def ours() -> None:
        norm = kernel.measure(NormSettings(None, _EPSILON), images, weight, bias)
        output, passed = kernel.clamp(norm, kernel.normalize(norm), (0.0, math.inf), in_place=True)
        kernel.gradients(norm, output, passed, (True, True, True, False))

    def torchs() -> None:
        output = F.batch_norm(images, None, None, weight, bias, training=True, eps=_EPSILON).relu_()
        _differentiate(output, images, weight, bias)

    return _Pair("BatchNorm and ReLU", "fast_convolutions", ours, torchs)


def _pooling(kernels: ImageKernels) -> _Pair:
    kernel, images, window = kernels.windows, _images(256).requires_grad_(), SquareWindow(3, 2, 1)
    return _Pair(
        "max pooling",
        "fast_convolutions",
        lambda: kernel.pool_gradient(*kernel.pool(images, window), images.shape, window),
        lambda: _differentiate(torch.max_pool2d(images, *window), images),
    )
