"""What differs between the versions of torch that Wavelet supports."""

from contextlib import nullcontext

import pytest
import torch
from torch.distributed import fsdp
from torch.nn.attention import SDPBackend, sdpa_kernel

IS_OLDEST = torch.__version__ < "2.9"
"""Torch 2.8 does not show whether a backward recomputes activations, so the default rule has no second wave there."""
TICK_TOCK = "serial" if IS_OLDEST else "tick-tock"
"""The schedule of a batch that is split."""
_IS_NEWER = torch.__version__ >= "2.14"

needs_second_wave = pytest.mark.skipif(IS_OLDEST, reason="on torch 2.8 the default rule runs one wave")


def unfused_attention():
    """Later versions fuse attention without a dimension for heads too, so the tests' budgets would be too generous."""
    return sdpa_kernel(SDPBackend.MATH) if _IS_NEWER else nullcontext()


def fully_shard(module, **options):
    """On torch 2.8, gloo's reduce-scatter sums where FSDP2 asks for the mean, with or without Wavelet."""
    fsdp.fully_shard(module, **options)
    if IS_OLDEST:
        module.set_force_sum_reduction_for_comms(True)
    return module
