"""What differs between the versions of torch that Wavelet supports."""

from contextlib import nullcontext

import pytest
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

_IS_NEWER = torch.__version__ >= "2.14"
HAS_TORCHSCRIPT = hasattr(torch.jit, "script")

needs_torchscript = pytest.mark.skipif(not HAS_TORCHSCRIPT, reason="this torch no longer scripts or traces modules")


def unfused_attention():
    """Later versions fuse attention without a dimension for heads too, so the tests' budgets would be too generous."""
    return sdpa_kernel(SDPBackend.MATH) if _IS_NEWER else nullcontext()
