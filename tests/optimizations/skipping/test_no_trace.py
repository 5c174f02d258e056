"""Checks and abandoned attempts leave the user's own state as the plain loop does."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations, parametrize

import wavelet
from tests.support.texts import WORDS, Text, assert_close, assert_plain, classify, gradients, logits, path_of, texts

from .test_skipping import WHOLE
from .test_skipping_together import answers


def ranking(model, states):
    states.flatten(0, 1)[:, 0].argsort()


def writing(model, states):
    model.calls += 1


def drawing(model, states):
    torch.rand(1, generator=vars(model)["generator"])  # no code names it, so only the sandbox sees it


@pytest.mark.parametrize(("fault", "start"), [(ranking, 1), (ranking, 0), (writing, 0), (drawing, 0)])
def test_a_loss_that_fails_still_empties_its_lists(fault, start):
    def loss(model, batch):
        features.append(logits(model, batch))
        if step >= start:
            fault(model, features[-1])
        total = F.cross_entropy(features[0][:, 0], batch["classes"])
        features.clear()
        return total

    def make():
        model = Text()
        model.register_buffer("calls", torch.zeros(()))
        model.generator = torch.Generator().manual_seed(0)
        return model

    model, plain, features = make(), make(), []
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for step in range(start + 1):
            engine.backward(texts(step))
            loss(plain, texts(step)).backward()
            assert_close(gradients(model), gradients(plain))
    assert path_of(engine.schedule) == "whole"
    assert model.calls == plain.calls
    assert torch.equal(model.generator.get_state(), plain.generator.get_state())


@pytest.mark.parametrize(("options", "path"), [({}, "split skipping"), (WHOLE, "whole skipping")])
def test_cached_parametrizations_do_not_outlive_a_check_or_a_microbatch(options, path):
    model = Text()
    parametrizations.weight_norm(model.layers[0].out)
    classify(model, texts()).backward()
    wanted = gradients(model)
    with wavelet.Wavelet(model, None, classify, **options) as engine, parametrize.cached():
        engine.backward(texts())
    assert_close(gradients(model), wanted)
    assert path_of(engine.schedule) == path


def test_cached_parametrizations_do_not_outlive_an_abandoned_attempt():
    def loss(model, batch):
        return classify(model, batch) + weight * logits(model, batch).square().mean()

    model, weight = Text(), 0.0
    parametrizations.weight_norm(model.layers[0].out)
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
        weight = 1.0  # only the backward shows that the padding is read
        loss(model, texts()).backward()
        wanted = gradients(model)
        with parametrize.cached():
            engine.backward(texts())
    assert_close(gradients(model), wanted)
    assert path_of(engine.schedule) == "whole"


def test_a_layer_whose_result_is_first_read_in_inference_mode_has_a_gradient():
    def loss(model, batch):
        scores = logits(model, batch)
        with torch.inference_mode():
            scores.argmax(-1)
        return F.cross_entropy(scores.flatten(0, 1), batch["labels"].flatten())

    model = Text()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")


@pytest.mark.parametrize("is_kept", [True, False])
def test_prefixes_are_shared_only_if_nobody_keeps_the_input_that_gets_their_gradient(is_kept):
    def loss(model, batch):
        embedded = model[0](batch["input_ids"]).requires_grad_()
        if is_kept:
            kept[:] = [embedded]
        scores = model[2](model[1](embedded).cumsum(1))
        return F.cross_entropy(scores.view(-1, WORDS), batch["labels"].flatten())

    kept = []
    model = nn.Sequential(nn.Embedding(WORDS, 8).requires_grad_(False), nn.Linear(8, 8), nn.Linear(8, WORDS))
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        engine.backward(answers())
    found = [*gradients(model), *(embedded.grad for embedded in kept)]
    loss(model, answers()).backward()
    assert_close(found, [*gradients(model), *(embedded.grad for embedded in kept)])
    assert path_of(engine.schedule) == "whole skipping"
    assert ("shared prefixes" in engine.schedule.rewritten) != is_kept
