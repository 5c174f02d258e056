"""Products that skip nothing are counted as torch's own counter counts them."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.flop_counter import FlopCounterMode

from wavelet.optimizations.skipping.arguments import multiplications


def test_the_projections_of_multi_head_attention():
    inputs = torch.randn(5, 3, 16), torch.randn(7, 3, 16), torch.randn(7, 3, 16)
    with FlopCounterMode(display=False) as counter:
        result = nn.MultiheadAttention(16, 2)(*inputs)
    with_weights = counter.get_total_flops() - counter.get_flop_counts()["Global"][torch.ops.aten.bmm]
    assert 2 * multiplications(F.multi_head_attention_forward, inputs, result) == with_weights


@pytest.mark.parametrize("equation", ["ibh,hnd->ibnd", "...h,hnd->...nd"])
def test_an_einsum_with_a_weight(equation):
    arguments = equation, torch.randn(5, 3, 16), nn.Parameter(torch.randn(16, 2, 4))
    with FlopCounterMode(display=False) as counter:
        result = torch.einsum(*arguments)
    assert 2 * multiplications(torch.einsum, arguments, result) == counter.get_total_flops()
