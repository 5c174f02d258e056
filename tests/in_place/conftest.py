import pytest

from wavelet._torch.autograd import SHOWS_SAVED_HOOKS
from wavelet.microbatches import cost


@pytest.fixture(autouse=True)
def _large(monkeypatch):
    """The tiny models of these tests are scheduled as large ones are."""
    if not SHOWS_SAVED_HOOKS:
        pytest.skip("on this version of torch the default rule runs one wave")
    monkeypatch.setattr(cost, "MIN_WORK", 0)
    monkeypatch.setattr(cost, "MAX_MICROBATCHES", 4)
