"""On the emulated GPU nothing is skipped by default, and ``skip=True`` runs the same rules."""

import copy

import pytest
import torch

import wavelet
from tests.emulated_cuda.worker import on_cuda
from tests.support.on_gpu import CUDA, batch_of, model_of
from wavelet.devices import move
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
