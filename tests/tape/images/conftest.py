"""These tests assert that the compiled kernels have run."""

import pytest

from tests.support.compilers import has_kernels
from wavelet.devices import building


@pytest.fixture(autouse=True, scope="package")
def _needs_kernels():
    if building.obstacle_to_kernels() or not has_kernels():
        pytest.skip("needs a compiler")
