"""Each family gets the plain loop's gradient, reproducibly, and also under its smallest budget."""

import re
from dataclasses import replace
from unittest import mock

import pytest
import torch

import wavelet
from tests.families.families import NUM_SAMPLES, families
from tests.families.training import gradient_error, reproducible
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.testing import as_large_model

WHOLE = ("ResNet", "MoCo", "weight and spectral", "compiled")
"""The families that couple samples, write state or are compiled. All others can be split, even if they draw noise."""


@pytest.mark.ci_cases(
    "BERT*",
    "LSTM",
    "ResNet",
    "LoRA",
    "GAN",
    "MoCo*",
    "Muon*",
    "VAE",
    "activation*",
    "bf16",
    "distillation*",
    "embeddings*",
    "graph*",
    "weight*",
)
@pytest.mark.parametrize("family", list(families()), ids=lambda family: family.name)
def test_each_trains_as_the_plain_loop_does(family):
    with as_large_model():
        torch.manual_seed(2)
        batches = [family.batch(NUM_SAMPLES) for _ in range(3)]
        dtype = family.options.get("autocast")  # each microbatch rounds its own gradient to it
        for microbatches in (None, "auto"):
            asking = replace(family, options={**family.options, "microbatches": microbatches})
            error, schedule = gradient_error(asking, batches[0])
            assert error <= (torch.finfo(dtype).eps if dtype else 1e-5), schedule
            assert ("whole batches" in schedule) == (not microbatches or family.name.startswith(WHOLE)), schedule
            assert reproducible(asking, batches)
        assert reproducible(family, batches, update="predicted")


WITH_BLOCKS = ("BERT", "GPT-2", "Llama", "Mixtral", "T5", "ViT", "Whisper", "ResNet")
"""The others have no block whose recomputation saves memory, so the test also forces it."""


@pytest.mark.ci_cases(
    "GPT-2-1", "LSTM-None", "ResNet-*", "LoRA-None", "MoCo*", "activation*-1", "bf16-None", "embeddings*-None"
)
@pytest.mark.parametrize("microbatches", [1, None])
@pytest.mark.parametrize("family", list(families()), ids=lambda family: family.name)
def test_each_has_the_plain_gradient_under_its_smallest_budget(family, microbatches):
    def under(budget):
        options = {**family.options, "budget": budget, "microbatches": microbatches}
        return gradient_error(replace(family, options=options), batch)

    with as_large_model():
        torch.manual_seed(2)
        batch = family.batch(NUM_SAMPLES)
        with pytest.raises(wavelet.BudgetError) as raised:
            under(1000)
        error, schedule = under(re.findall(r"allow at least ([\d.]+ MiB)", str(raised.value))[0])
        with mock.patch.object(Fitting, "fewest_recomputed", lambda self, _: len(self.blocks)):
            with_all, _ = under("1GiB")
    dtype = family.options.get("autocast")
    assert max(error, with_all) <= (torch.finfo(dtype).eps if dtype else 1e-5), schedule
    if microbatches and family.name.startswith(WITH_BLOCKS):
        assert "blocks recomputed" in schedule
