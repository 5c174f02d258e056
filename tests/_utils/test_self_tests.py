"""A feature stays off, and says why, on a torch whose private interfaces do not work as Wavelet expects."""

import pytest
import torch

import wavelet
from tests.support.texts import Text, next_token
from wavelet._utils._torch import self_tests
from wavelet._utils._torch.patches import Patch, wrap_attribute

pytestmark = pytest.mark.usefixtures("fresh_self_tests", "large_models")


def test_asynchronous_waves_are_refused_if_a_recomputation_would_go_unnoticed(monkeypatch):
    monkeypatch.setattr(self_tests, "checkpoint", lambda function, tensor, **_: function(tensor))
    model = Text()
    with pytest.raises(ValueError, match=r"does not let Wavelet notice the hooks that a forward leaves: use update="):
        wavelet.Wavelet(model, torch.optim.SGD(model.parameters()), next_token, update="predicted")


def test_this_torch_passes_under_any_modes_and_keeps_its_random_state():
    state = torch.get_rng_state()
    with torch.inference_mode(), torch.autocast("cpu"), torch.device("meta"), torch.compiler.set_stance("force_eager"):
        assert not self_tests.obstacle(
            self_tests.SENDING_EARLY + self_tests.EXACT_WAVES + self_tests.ASYNCHRONOUS_WAVES
        )
        assert not self_tests.obstacle(self_tests.SECOND_WAVE)
    assert torch.equal(torch.get_rng_state(), state)


def test_a_patch_that_fails_halfway_leaves_torch_as_it_was(monkeypatch):
    monkeypatch.setattr("wavelet._utils._torch.patches.PATCHES", {})

    def install(stack):
        wrap_attribute(stack, torch, "sin", lambda _: None)
        wrap_attribute(stack, torch, "removed_in_this_version", lambda _: None)

    before = torch.sin
    with pytest.raises(KeyError), Patch("broken", install).applied():
        pass
    assert torch.sin is before
