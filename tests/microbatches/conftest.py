import pytest


@pytest.fixture(autouse=True)
def _large(large_models):
    """The tiny models of these tests are scheduled as large ones are."""
