"""Whether a batch of images is large enough that a convolutional model gains from an optimized forward."""

import math
from weakref import WeakKeyDictionary

from torch import Tensor, nn

from wavelet.batch import cost
from wavelet.devices.convolutional import calls

_LARGEST_FILTERS: WeakKeyDictionary[nn.Module, int | None] = WeakKeyDictionary()
"""The result of `_largest_filters` for each module that was called with images."""


def are_large_images(module: nn.Module, tensor: Tensor) -> bool | None:
    """Whether the module's largest convolution would be converted at the resolution of an argument.

    The number of threads does not count, since the dropout masks depend on the answer.

    Returns:
        None unless the argument is a batch of images, and the module has 2-D convolutions.
    """
    if tensor.is_nested or tensor.dim() != 4 or not tensor.is_floating_point():
        return None
    count, _, height, width = tensor.shape
    num_weights = _largest_filters(module) if height * width > 1 else None
    if num_weights is None:
        return None
    work = 2 * count * height * width * num_weights  # a multiplication and an addition for each pixel and weight
    return work >= calls.MIN_CONVERTED_WORK * cost.MIN_WORK


def _largest_filters(module: nn.Module) -> int | None:
    """Return the size of the largest weight of a wide convolution. It is 0 if all are narrow, and None without any."""
    if module in _LARGEST_FILTERS:
        return _LARGEST_FILTERS[module]
    layers = [layer for layer in module.modules() if isinstance(layer, (nn.Conv2d, nn.ConvTranspose2d))]
    largest = max(map(_num_weights_if_wide, layers), default=None)
    if all(layer.in_channels for layer in layers):  # a lazy layer learns its size in its first forward
        _LARGEST_FILTERS[module] = largest
    return largest


def _num_weights_if_wide(layer: nn.Conv2d | nn.ConvTranspose2d) -> int:
    num_weights = layer.out_channels * layer.in_channels // layer.groups * math.prod(layer.kernel_size)
    return num_weights if layer.out_channels >= calls.MIN_CHANNELS else 0
