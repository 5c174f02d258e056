"""On the emulated GPU nothing is skipped by default, and ``skip=True`` runs the same rules."""

import copy
import itertools
from unittest import mock

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.emulated_cuda.worker import on_cuda, on_each_gpu
from tests.support.on_gpu import CUDA, batch_of, model_of
from wavelet.devices import move
from wavelet.tape.rules import attention
from wavelet.testing import as_large_model


@pytest.mark.parametrize("family", ["bert", "llama"])
@pytest.mark.parametrize("skip", [None, True])
@on_cuda
def test_the_gradient_is_the_plain_loops(family, skip):
    plain, batch = model_of(family), move(batch_of(family, seed=0), CUDA)
    optimized = wavelet.optimize(copy.deepcopy(plain), skip=skip)
    with as_large_model():
        for model in plain, optimized:
            model(**batch).loss.backward()
    for found, wanted in zip(optimized.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(found.grad.cpu(), wanted.grad.cpu(), rtol=1e-4, atol=1e-6)
    savings = wavelet.savings(optimized)
    assert not savings.replays
    assert savings.computed < 0.7 if skip else savings.computed == 1


class Attention(torch.nn.Module):
    def __init__(self, num_groups):
        super().__init__()
        self.heads, self.project = (4, num_groups, num_groups), torch.nn.Linear(8, 8 * (4 + 2 * num_groups))

    def forward(self, hidden, attention_mask, visible):
        heads = self.project(hidden).unflatten(2, (-1, 8)).transpose(1, 2).split(self.heads, 1)
        return F.scaled_dot_product_attention(*heads, visible, enable_gqa=True).transpose(1, 2)


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
@on_each_gpu
def test_packed_attention_is_torchs_for_each_kind_of_mask(precision):
    dtype, positions = getattr(torch, precision), torch.arange(19)
    distance = positions - positions[:, None]
    cases = itertools.product([4, 2], ["left", "right"], [(99, 99), (99, 0), (3, 0), (2, 2)], [99, 6])
    for num_groups, side, (before, after), text_length in cases:
        is_real = positions < torch.tensor([[19], [1], [7], [12]])
        is_real = is_real.flip(1) if side == "left" else is_real
        is_same_text = positions // text_length == positions[:, None] // text_length
        visible = is_real[:, None, None] & (distance >= -before) & (distance <= after) & is_same_text
        visible |= distance == 0  # torch's kernels differ for a query without keys
        batch = move([torch.randn(4, 19, 8, dtype=dtype), is_real, visible], CUDA)
        plain = Attention(num_groups).to(CUDA, dtype)
        results = []
        with as_large_model(), mock.patch.object(attention, "attend", side_effect=attention.attend) as kernel:
            for model in plain, wavelet.optimize(copy.deepcopy(plain), skip=True):
                rows = model(*batch)[batch[1]]
                (gradient,) = torch.autograd.grad(rows.square().sum(), model.project.weight)
                results.append(torch.cat([rows.flatten(), gradient.flatten()]).float().cpu())
        assert kernel.call_count == 1
        assert (results[1] - results[0]).norm() <= (1e-4 if dtype == torch.float32 else 3e-2) * results[0].norm()
