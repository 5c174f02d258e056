"""A feature of one file, registered in one line, gets all that the engine's own features get."""

import copy
import inspect
import io
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrize
from torch.nn.utils.parametrizations import spectral_norm

import wavelet
from tests.support import cached_weights
from tests.support.logs import Log
from tests.support.texts import Text, assert_close, assert_plain, gradients, next_token, texts
from wavelet.engine.runner.choosing import chooser

NAME = "caching weights"


@pytest.fixture(autouse=True)
def registered(monkeypatch, large_models):
    monkeypatch.setattr(chooser, "FEATURES", [cached_weights.CachedWeights])


def bounded(layer):
    return parametrize.register_parametrization(layer, "weight", nn.Tanh())


def twice(model, batch):
    return model(model(batch)).square().mean()


def with_a_write(model, batch):
    with torch.no_grad():
        target = model(batch)
        model.parametrizations.weight.original.mul_(0.5)
    return (model(batch) - target).square().mean()


def assert_as_on_a_copy(engine, model, loss):
    batch, plain = torch.randn(12, 16), copy.deepcopy(model)
    engine.backward(batch)
    loss(plain, batch).backward()
    assert_close(gradients(model), gradients(plain))
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def saved_and_loaded(engine):
    file = io.BytesIO()
    torch.save(engine.state_dict(), file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def test_it_is_chosen_audited_and_named():
    model, is_cached = bounded(nn.Linear(16, 16)), Log()

    def loss(model, batch):
        is_cached.append(model.weight is model.weight)
        return twice(model, batch)

    with wavelet.Wavelet(model, None, loss) as engine:
        assert_as_on_a_copy(engine, model, twice)
    assert list(is_cached)[-1]
    assert engine.schedule.rewritten == (NAME,)
    assert engine.schedule.audit.batch == 0


@pytest.mark.parametrize("applies", [True, False])
def test_it_runs_beside_the_other_features_where_it_applies(applies):
    model = Text()
    if applies:
        bounded(model.layers[0].out)
    with wavelet.Wavelet(model, None, next_token) as engine:
        for seed in range(2):
            assert_plain(engine, model, next_token, texts(seed), path="split skipping")
            assert (NAME in engine.schedule.rewritten) is applies


def test_the_plain_loops_options_leave_it_out():
    model = bounded(nn.Linear(16, 16))
    with wavelet.Wavelet(model, None, twice, waves=1) as engine:
        assert_as_on_a_copy(engine, model, twice)
    assert not engine.schedule.rewritten


@pytest.mark.parametrize(
    ("parametrized", "loss", "cause"),
    [(bounded, with_a_write, "the forward changes"), (spectral_norm, twice, "an audit has found")],
    ids=["by its verification", "by the audit"],
)
def test_it_is_given_up_where_it_is_wrong_and_a_checkpoint_remembers_that(parametrized, loss, cause):
    torch.manual_seed(0)
    model = parametrized(nn.Linear(16, 16))
    nn.init.normal_(model.parametrizations.weight.original)  # so that each step of a power iteration matters
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_as_on_a_copy(engine, model, loss)
        assert f"{NAME} is off because {cause}" in engine.schedule.reason
        state = saved_and_loaded(engine)

    def once(model, batch):
        return model(batch).square().mean()

    for is_resumed in (True, False):
        with wavelet.Wavelet(model, None, once) as engine:
            if is_resumed:
                engine.load_state_dict(state)
            assert_as_on_a_copy(engine, model, once)
        assert (NAME in engine.schedule.rewritten) is not is_resumed


def test_the_manual_shows_this_feature():
    _, code = inspect.getsource(cached_weights).split("\n\n", maxsplit=1)
    assert code in (Path(__file__).parents[4] / "docs" / "design.md").read_text("utf-8")
