"""Tiny models are optimized as large ones are."""

import pytest

from wavelet.testing import as_large_model


@pytest.fixture(autouse=True)
def _as_large_model():
    with as_large_model():
        yield
