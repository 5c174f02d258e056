"""The libraries of this package, which are loaded together."""

import functools

from wavelet.devices.building import load_or_warn
from wavelet.devices.convolutional.convolution import NativeBlocks, NativeDepthwise
from wavelet.devices.convolutional.normalization import NativeNormalization
from wavelet.devices.convolutional.sliding_windows import NativeWindows
from wavelet.devices.convolutional.winograd import NativeWinograd


class ImageKernels:
    """All kernels for convolutional networks. The constructor raises `BuildFailed` if any is unavailable."""

    def __init__(self) -> None:
        self.blocks = NativeBlocks()
        self.depthwise = NativeDepthwise()
        self.normalization = NativeNormalization()
        self.windows = NativeWindows()
        self.winograd = NativeWinograd()


@functools.cache
def image_kernels() -> ImageKernels | None:
    """Return the kernels, which the first call loads. If they are unavailable, warn once and return None."""
    return load_or_warn(ImageKernels, "convolutional layers run without Wavelet's kernels")
