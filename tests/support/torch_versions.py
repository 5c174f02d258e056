"""What differs between the versions of torch that Wavelet supports."""

from contextlib import nullcontext

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

_IS_NEWER = torch.__version__ >= "2.14"


def unfused_attention():
    """Later versions fuse attention without a dimension for heads too, so the tests' budgets would be too generous."""
    return sdpa_kernel(SDPBackend.MATH) if _IS_NEWER else nullcontext()
