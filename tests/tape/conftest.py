"""Tiny models are optimized as large ones are, and torch is unpatched again after each file."""

import gc

import pytest

from wavelet.testing import as_large_model


@pytest.fixture(autouse=True)
def _as_large_model():
    with as_large_model():
        yield


@pytest.fixture(autouse=True, scope="module")
def _free_the_models():
    """Torch stays patched while an optimized model lives, and some models are freed only by the collector."""
    yield
    gc.collect()
