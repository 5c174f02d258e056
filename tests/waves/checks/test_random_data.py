"""A forward that draws more than dropout masks stays whole, skips, and says why it is not split."""

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.support.texts import WORDS, Text, assert_close, classify, gradients, path_of, pooled, texts

pytestmark = pytest.mark.usefixtures("large_models")


def masking(model, batch):
    is_hidden = (torch.rand(batch["ids"].shape) < 0.3) & batch["attention_mask"].bool()
    scores = model(batch["ids"].masked_fill(is_hidden, 1), batch["attention_mask"])
    return F.cross_entropy(scores.view(-1, WORDS), batch["ids"].masked_fill(~is_hidden, -100).flatten())


def stochastic_depth(model, batch):
    hidden, allowed = model.words(batch["ids"]), batch["attention_mask"].bool()[:, None]
    for layer in model.layers:
        hidden = hidden + layer(hidden, allowed) / 0.5 * (0.5 + torch.rand(len(hidden), 1, 1)).floor_()
    return F.cross_entropy(F.linear(hidden[:, 0], model.words.weight), batch["classes"])


def bernoulli_mask(model, batch):
    features = pooled(model, batch)
    return F.cross_entropy(features * torch.empty_like(features).bernoulli_(0.5), batch["classes"])


@pytest.mark.parametrize("loss", [masking, stochastic_depth, bernoulli_mask])
def test_a_whole_batch_that_skips_draws_the_plain_loops_numbers(loss):
    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(3):
            torch.manual_seed(seed)
            engine.backward(texts(seed))
            found, state = gradients(model), torch.get_rng_state()
            torch.manual_seed(seed)
            loss(model, texts(seed)).backward()
            assert_close(found, gradients(model))
            assert torch.equal(state, torch.get_rng_state())
            assert path_of(engine.schedule) == "whole skipping", engine.schedule
    assert "the forward draws random numbers other than dropout masks" in engine.schedule.reason


def test_dropout_and_an_idle_layer_drop_do_not_hide_coupled_samples():
    def loss(model, batch):
        if torch.rand([]) < 0.0:
            return classify(model, batch)
        features = pooled(model, batch)
        return F.cross_entropy(features @ features.T / 100, torch.arange(len(features)))

    with wavelet.Wavelet(Text(dropout=0.1), None, loss) as engine:
        engine.backward(texts())
    assert engine.schedule.microbatches == 1
    assert "random" not in engine.schedule.reason
