"""The GELU that transformers writes out runs as one operator, wherever a recomputation does the same."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from transformers import activations

import wavelet
from tests.support.texts import WORDS, assert_plain, next_token, texts

FUSED = "fused GELU"


class Model(nn.Module):
    def __init__(self, activation, call=nn.Module.__call__):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(WORDS, 8)
        self.block = nn.Sequential(nn.Linear(8, 32), activation, nn.Linear(32, WORDS))
        self.call = call

    def forward(self, ids, mask):
        return self.call(self.block, 3 * self.words(ids))


@pytest.mark.parametrize(("options", "path"), [({}, "split skipping"), ({"skip": False}, "split trimmed")])
@pytest.mark.parametrize("name", ["NewGELUActivation", "FastGELUActivation", "AccurateGELUActivation"])
def test_it_gives_the_gradient_of_the_formula(name, options, path):
    kind = getattr(activations, name)
    model, forward = Model(kind()), kind.forward
    with wavelet.Wavelet(model, None, next_token, **options) as engine:
        assert_plain(engine, model, next_token, texts(), path=path)
    assert FUSED in engine.schedule.rewritten
    assert kind.forward is forward


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_recomputation_fuses_too(reentrant):
    model = Model(activations.NewGELUActivation(), partial(checkpoint, use_reentrant=reentrant))
    with wavelet.Wavelet(model, None, next_token, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole skipping")
    assert FUSED in engine.schedule.rewritten


def test_code_that_may_run_again_without_the_engine_keeps_the_formula():
    def under_hooks(block, inputs):
        with torch.autograd.graph.saved_tensors_hooks(lambda saved: saved, lambda saved: saved):
            return block(inputs)

    model = Model(activations.NewGELUActivation(), under_hooks)
    with wavelet.Wavelet(model, None, next_token, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole")
    assert FUSED not in engine.schedule.rewritten


def test_the_audit_gives_it_up_if_the_module_computes_something_else(monkeypatch):
    monkeypatch.setattr(activations.NewGELUActivation, "forward", lambda module, values: values.relu())
    model = Model(activations.NewGELUActivation())
    with wavelet.Wavelet(model, None, next_token, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole skipping")
    assert FUSED not in engine.schedule.rewritten
    assert f"{FUSED} is off because an audit has found" in engine.schedule.reason
