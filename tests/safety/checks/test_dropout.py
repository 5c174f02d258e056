"""A check turns off the masks that are dropout, whatever their functions are called, and draws all others."""

import types

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, path_of, pooled, texts
from wavelet.safety.checks.sandbox import DroppedActivations, Sandbox

pytestmark = pytest.mark.usefixtures("large_models")
KEEP = 0.75


def mask_for(features):
    return features.new_empty(len(features), 1).bernoulli_(KEEP)


def divided_in_place(features):
    return features * features.new_empty(len(features), 1).bernoulli_(KEEP).div_(KEEP)


def divided(features):
    return features * (mask_for(features) / KEEP)


def times_the_inverse(features):
    return features * (mask_for(features) * (1 / KEEP))


def product_divided(features):
    return mask_for(features) * features / KEEP


def unscaled(features):
    return features * features.new_empty(len(features), 1).bernoulli_(KEEP)


def divided_by_another_number(features):
    return features * mask_for(features) / 2


def viewed_first(features):
    return features * mask_for(features).expand_as(features) / KEEP


DROPOUT = [divided_in_place, divided, times_the_inverse, product_divided]
OTHERS = [unscaled, divided_by_another_number, viewed_first]


def named(function, name):
    return types.FunctionType(function.__code__.replace(co_name=name), function.__globals__)


@pytest.mark.parametrize("apply", [*DROPOUT, nn.Dropout(0.3), nn.Dropout1d(0.3)])
def test_dropout_changes_nothing_in_a_check(apply):
    features = torch.rand(8, 4, requires_grad=True)
    state = torch.get_rng_state()
    with Sandbox(nn.Module()), DroppedActivations(nn.Module()):
        result = apply(features)
    torch.testing.assert_close(result, features)
    assert torch.equal(torch.get_rng_state(), state)


def test_alpha_dropout_draws_nothing():
    features = torch.rand(8, 4)
    with Sandbox(nn.Module()):
        first, second = (F.alpha_dropout(features, 0.3, training=True) for _ in range(2))
    assert torch.equal(first, second)


@pytest.mark.parametrize("apply", OTHERS)
def test_any_other_mask_is_drawn_as_outside_a_check(apply):
    features = torch.rand(64, 4, requires_grad=True)
    torch.manual_seed(0)
    expected = apply(features)
    torch.manual_seed(0)
    with Sandbox(nn.Module()):
        result = apply(features)
    assert torch.equal(result, expected)
    assert torch.equal(*(torch.autograd.grad(side.sum(), features)[0] for side in (result, expected)))


@pytest.mark.parametrize("name", ["choose_tokens", "drop_tokens"])
@pytest.mark.parametrize(("apply", "path"), [(divided_in_place, "split skipping"), (unscaled, "whole skipping")])
def test_the_name_of_a_function_does_not_change_the_schedule(apply, path, name):
    def loss(model, batch):
        return F.cross_entropy(named(apply, name)(pooled(model, batch)), batch["classes"])

    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(texts(size=32))
    assert path_of(engine.schedule) == path, engine.schedule


def test_a_mask_of_torch_nn_is_dropout_behind_the_fast_paths_mode_too():
    """The mode's own frames lie between such a function and its operator only in the runs that skip."""
    in_torch_nn = types.FunctionType(unscaled.__code__, {"__name__": "torch.nn.functional", "KEEP": KEEP})

    def loss(model, batch):
        return F.cross_entropy(in_torch_nn(pooled(model, batch)), batch["classes"])

    with wavelet.Wavelet(Text(), None, loss) as engine:
        engine.backward(texts(size=32))
    assert path_of(engine.schedule) == "split skipping", engine.schedule
