"""In bfloat16, the processor's units decide whether a call without any mask gets the attention kernel."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.compilers import has_kernels
from tests.support.processors import WITH_AMX, WITH_BF16_VECTORS, imitate


class Attends(nn.Module):
    def forward(self, heads):
        return F.scaled_dot_product_attention(*heads)


@pytest.mark.skipif(not has_kernels(), reason="needs a compiler")
@pytest.mark.parametrize(("units", "num_calls"), [(WITH_BF16_VECTORS, 1), (WITH_AMX, 0)], ids=["AVX-512 BF16", "AMX"])
def test_the_kernel_runs_where_torchs_is_slower(units, num_calls, monkeypatch):
    def result_and_gradient(model, dtype):
        leaf = heads.to(dtype, copy=True).requires_grad_()
        result = model(leaf)
        result.square().sum().backward()
        return result.double(), leaf.grad.double()

    imitate(monkeypatch, **units)
    heads = torch.randn(3, 2, 4, 24, 16, generator=torch.Generator().manual_seed(0)).bfloat16()
    model = wavelet.optimize(Attends())
    found = result_and_gradient(model, torch.bfloat16)
    assert wavelet.savings(model).kernels["fast attention"] == num_calls
    for ours, exact in zip(found, result_and_gradient(Attends(), torch.float64), strict=True):
        assert torch.dist(ours, exact) <= 0.02 * exact.norm()
