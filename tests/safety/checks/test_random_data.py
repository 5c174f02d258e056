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


def masking_that_has_not_begun(model, batch):
    return classify(model, {**batch, "ids": batch["ids"].masked_fill(torch.rand(batch["ids"].shape) < 0.0, 1)})


def keeping(choose):
    """Return a loss that keeps the features which ``choose`` draws, as a masked autoencoder keeps patches."""

    def loss(model, batch):
        features = pooled(model, batch)
        kept = choose(features.shape).expand_as(features)[:, :8]
        return F.cross_entropy(features.gather(1, kept), batch["classes"] % 8)

    return loss


CHOICES = {
    "argsort": lambda shape: torch.rand(shape).argsort(1),
    "topk": lambda shape: torch.randn(shape).topk(WORDS).indices,
    "randperm": lambda shape: torch.randperm(WORDS),
    "tolist": lambda shape: torch.tensor(torch.rand(shape).tolist()).argsort(1),
}


@pytest.mark.parametrize(
    "loss",
    [
        *(masking, stochastic_depth, bernoulli_mask, masking_that_has_not_begun),
        *(pytest.param(keeping(choose), id=name) for name, choose in CHOICES.items()),
    ],
)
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


def test_a_dropout_mask_is_recognized_although_a_deferred_layer_runs_before_its_product():
    def loss(model, batch):
        hidden = model.words(batch["ids"])
        branch = model.layers[0].out(hidden) * hidden.new_empty(len(hidden), 1, 1).bernoulli_(0.5) / 0.5
        return F.cross_entropy(F.linear((hidden + branch)[:, 0], model.words.weight), batch["classes"])

    with wavelet.Wavelet(Text(), None, loss, microbatches=1, skip=True) as engine:
        engine.backward(texts())
    assert path_of(engine.schedule) == "whole skipping", engine.schedule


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
