import pytest

from wavelet._torch.autograd import SHOWS_SAVED_HOOKS
from wavelet.testing import as_large_model


@pytest.fixture(autouse=True)
def _large():
    """The tiny models of these tests are scheduled as large ones are."""
    if not SHOWS_SAVED_HOOKS:
        pytest.skip("on this version of torch the default rule runs one wave")
    with as_large_model():
        yield
