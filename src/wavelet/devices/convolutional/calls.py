"""The arguments that the kernels take, and the sizes from which they and the channels-last layout gain.

Work is counted in multiples of the least work that pays for an operator's host time, which the callers know.
"""

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch import processor
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.convolutional.sliding_windows import SquareWindow
from wavelet.devices.products.calls import MIN_FEATURES

MIN_CHANNELS = 32
"""A model needs convolutions with so many output channels. Narrower ones would only be rounded worse."""
MIN_CONVERTED_CHANNELS = 16
"""The fewest output channels of a converted layer. Its small input costs less to copy than a later layer's would."""
WORK_PER_ELEMENT = 100
"""The work that one element counts as. Images with less than the least work do not pay for our Python code."""
WORK_PER_NORMALIZED_ELEMENT = 10
"""The same for a normalization, before dividing by the threads. It has more Python code, and saves mostly memory."""
_MIN_PRODUCTS_BESIDE_SILU = 256
"""The fewest products per input element at which a convolution recomputes a SiLU. With fewer, that adds over 4%."""
MIN_CONVERTED_WORK = 100
"""The least work of a convolution that is converted. It must pay for the conversion."""
_MIN_WORK_PER_THREAD = 24
"""A convolution must also pay for its serial Python time. This is an estimate, in which a layer's kernels save
a third of its forward and backward at 80 GFLOPS for each thread, and their calls take 0.45 ms. That is half of what
a convolution with its normalization was measured to take, since the normalization has a threshold of its own."""


def least_converted_work() -> float:
    """Return the least work at which a convolution is converted, given the current number of intra-op threads."""
    return max(MIN_CONVERTED_WORK, _MIN_WORK_PER_THREAD * torch.get_num_threads())


def may_recompute_silu(images: Tensor, weight: Tensor, stride: int) -> bool:
    """Whether a convolution has so much work that computing its input's SiLU again adds little."""
    return weight.numel() / (images.size(1) * stride**2) >= _MIN_PRODUCTS_BESIDE_SILU


def are_large_filters(weight: Any) -> bool:
    """Whether a value is the weight of a 2-D convolution that is large as a matrix, with a row for each filter."""
    if not isinstance(weight, Tensor) or weight.dim() != 4:
        return False
    return min(len(weight), weight.shape[1:].numel()) >= MIN_FEATURES


def suits_precision() -> bool:
    """Whether torch would now convolve in unrounded float32, or in bfloat16 on AVX-512."""
    if torch.is_autocast_enabled("cpu"):
        return torch.get_autocast_dtype("cpu") == torch.bfloat16 and _has_avx512_bf16()
    return processor.current().rounding_of_float32("conv") is None


def has_image_dtype(value: Any) -> bool:
    """Whether a value is a tensor in plain memory, with a dtype in which channels-last is faster."""
    if not is_plain_memory(value):
        return False
    return value.dtype == torch.float32 or (value.dtype == torch.bfloat16 and _has_avx512_bf16())


def is_float32(value: Any) -> bool:
    """Whether a value is a float32 tensor whose memory a kernel can read."""
    return is_plain_memory(value) and value.dtype == torch.float32


def are_vectors(size: int, *values: Any) -> bool:
    """Whether each value is None, or a float32 vector of this size."""
    return all(value is None or (is_float32(value) and value.shape == (size,)) for value in values)


def window_of(images: Tensor, sizes: Any, strides: Any, paddings: Any, dilations: Any) -> SquareWindow | None:
    """Return None unless the window is valid, is not dilated, and is the same along both sides."""
    size, stride = _of_both_sides(sizes), _of_both_sides(strides)
    if not size or not stride or _of_both_sides(dilations) != 1:
        return None
    if isinstance(paddings, str):
        paddings = {"valid": 0, "same": size // 2 if size % 2 and stride == 1 else None}.get(paddings)
    padding = _of_both_sides(paddings)
    if padding is None:
        return None
    window = SquareWindow(size, stride, padding)
    return window if min(window.output_sides(images.shape)) > 0 else None


def _has_avx512_bf16() -> bool:
    """Other units for bfloat16 have other kernels in oneDNN, whose faults in channels-last are not known."""
    cpu = processor.current()
    return cpu.bf16_units is processor.Bf16Units.AVX512 and not cpu.lacks_units_for(torch.bfloat16)


def _of_both_sides(setting: Any) -> int | None:
    if isinstance(setting, tuple | list) and len(setting) in (1, 2) and setting[0] == setting[-1]:
        setting = setting[0]
    return setting if type(setting) is int and setting >= 0 else None
