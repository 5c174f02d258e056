"""Torch is patched once for all cases of a file, and not for each."""

import pytest

import wavelet

from .sides import Caller


@pytest.fixture(autouse=True, scope="module")
def _keep_torch_patched():
    model = wavelet.optimize(Caller())
    yield
    wavelet.unoptimize(model)
