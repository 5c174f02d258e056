"""Tells memory layouts apart by their exact strides.

``is_contiguous`` ignores the stride of a dimension of size one, but torch reads it to choose a kernel and the layout of
a result. So one image may count as contiguous in one layout, and be treated as if it had the other.
"""

import torch
from torch import Tensor, nn

from wavelet._utils._torch import processor


def is_channels_last(images: Tensor) -> bool:
    """Whether images have the strides of a newly allocated channels-last tensor."""
    _, channels, height, width = images.shape
    return images.stride() == (height * width * channels, 1, width * channels, channels) and width * channels > 1


def has_usual_strides(tensor: Tensor) -> bool:
    """Whether a tensor has the strides of a newly allocated contiguous tensor."""
    usual = 1
    for size, stride in zip(reversed(tensor.shape), reversed(tensor.stride()), strict=True):
        if stride != usual:
            return False
        usual *= size
    return True


def has_usual_order(tensor: Tensor) -> bool:
    """Whether operators on this tensor give contiguous results, as for a contiguous one, its slices and expansions."""
    if type(tensor) not in (Tensor, nn.Parameter) or tensor.layout is not torch.strided:
        return False
    if tensor.dim() < 2:
        return True
    if tensor.is_nested or not tensor.is_cpu:
        return False
    strides = [stride for stride in tensor.stride() if stride]
    return strides == sorted(strides, reverse=True)


def with_usual_strides(tensor: Tensor) -> Tensor:
    """Return the tensor if it has the usual strides, and otherwise a contiguous copy."""
    if has_usual_strides(tensor):
        return tensor
    are_images = tensor.dim() == 4 and tensor.is_cpu and tensor.dtype == torch.float32
    occupy_all_threads = are_images and len(tensor) >= torch.get_num_threads()
    if occupy_all_threads and is_channels_last(tensor) and not tensor.requires_grad and processor.current().has_avx2:
        return _transposed(tensor)
    return tensor.clone(memory_format=torch.contiguous_format)


def with_channels_last_strides(images: Tensor) -> Tensor:
    """Return the images if they have those strides, and otherwise a channels-last copy."""
    return images if is_channels_last(images) else images.clone(memory_format=torch.channels_last)


def _transposed(images: Tensor) -> Tensor:
    """Return a contiguous copy of channels-last images.

    Shuffling the channels of one long pixel transposes an image on one thread, in half the time of torch's copy.
    Torch leaves that to FBGEMM, which raises on an x86 processor without AVX2.
    """
    count, _, height, width = images.shape
    pixels = images.permute(0, 2, 3, 1).view(count, 1, 1, -1).permute(0, 3, 1, 2)
    return torch.channel_shuffle(pixels, height * width).flatten().view(images.shape).detach()
