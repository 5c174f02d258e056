"""The models that people have: what the documentation's table says of each."""

import sys
import warnings
from pathlib import Path

import pytest
import torch

from wavelet.testing import as_large_model

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))

from models.families import NUM_SAMPLES, families
from models.run import gradient_error, reproducible


@pytest.mark.parametrize("family", list(families()), ids=lambda family: family.name)
def test_each_trains_as_the_plain_loop_does(family):
    with warnings.catch_warnings(), as_large_model():
        warnings.simplefilter("ignore")
        torch.manual_seed(2)
        batches = [family.batch(NUM_SAMPLES) for _ in range(3)]
        error, schedule = gradient_error(family, batches[0])
        dtype = family.options.get("autocast")  # each microbatch rounds its own gradient to it
        assert error <= (torch.finfo(dtype).eps if dtype else 1e-5), schedule
        assert reproducible(family, batches)
        assert reproducible(family, batches, update="predicted")
