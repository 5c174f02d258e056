import pytest

from wavelet.microbatches import cost


@pytest.fixture(autouse=True)
def _large(monkeypatch):
    """The tiny models of these tests are scheduled as large ones are."""
    monkeypatch.setattr(cost, "MIN_WORK", 0)
    monkeypatch.setattr(cost, "MAX_MICROBATCHES", 4)
