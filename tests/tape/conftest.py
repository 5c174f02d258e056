"""Tiny models are optimized as large ones are."""

import pytest


@pytest.fixture(autouse=True)
def _as_large_model(large_models):
    """The shared fixture also undoes a threshold that a test sets by itself."""
