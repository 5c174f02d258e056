"""Scripts with random layouts, optimizers and options of DDP get DDP's results."""

import pytest

from .random_scripts import faults

pytestmark = pytest.mark.distributed


def test_a_few_seeds():
    assert faults(range(12)) == []
