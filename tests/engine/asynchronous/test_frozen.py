"""The waves share frozen weights until they are trained, and ``after_update`` runs after each update."""

import random
import time
import warnings

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import wavelet
from tests.support import models, oracle
from wavelet.waves.update_rules import RULES

from .user_changes import momentum

pytestmark = pytest.mark.usefixtures("asynchronous_rule")


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def adapted():
    """As with LoRA: most of the model is frozen."""
    model = models.mlp(dropout=0.0)
    model[0].requires_grad_(False)
    return model


def storages(engine):
    return [{parameter.data_ptr() for parameter in wave} for wave in engine.runtime._rule.weights]


@pytest.mark.parametrize("update", ["predicted", "neighbour", "delayed"])
def test_frozen_weights_are_shared_until_they_are_trained(update):
    """Bitwise as with a copy for each wave."""
    found = []
    for shares in (True, False):
        model = adapted()
        optimizer = sgd(model)
        with wavelet.Wavelet(model, optimizer, models.loss, waves=3, update=update) as engine:
            if not shares:
                engine.runtime._rule.separate()
            frozen = list(model[0].parameters())
            first, *others = storages(engine)
            assert all(len(first & other) == (len(frozen) if shares else 0) for other in others)
            for number, batch in enumerate(models.batches(16)):
                if number == 7:
                    model[0].requires_grad_(True)
                engine.step(batch)
            first, *others = storages(engine)
            assert all(first.isdisjoint(other) for other in others)
        found.append(models.trained_weights(model))
    models.assert_same(*found)


class OfTrained(torch.optim.SGD):
    """An optimizer that asks which parameters require a gradient, as many do."""

    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                if not parameter.requires_grad:
                    parameter.grad = None
        super().step()


@pytest.mark.parametrize("update", RULES)
def test_an_optimizer_may_ask_which_parameters_train(update):
    found = []
    for kind in (torch.optim.SGD, OfTrained):
        model = adapted()
        with wavelet.Wavelet(model, kind(model.parameters(), lr=0.05), models.loss, update=update) as engine:
            for number, batch in enumerate(models.batches(12)):
                model[0].requires_grad_(number in (4, 5, 6, 9))
                engine.step(batch)
        found.append(models.trained_weights(model))
    models.assert_same(*found)


def test_what_the_user_writes_into_a_frozen_weight_reaches_all_waves():
    model = adapted()
    with wavelet.Wavelet(model, sgd(model), models.loss) as engine:
        engine.step(models.batches(1)[0])
        with torch.no_grad():
            model[0].weight.fill_(0.5)
        for batch in models.batches(3):
            engine.step(batch)
        engine.drain()
        for weight in (wave.tensors.parameters[0] for wave in engine.runtime._waves.waves):
            assert torch.equal(weight, torch.full_like(weight, 0.5))


def test_a_plan_counts_them_once_until_they_are_trained():
    found = []
    for freezes in (False, True):
        model = models.mlp(dropout=0.0, norm=False)
        model[0].requires_grad_(not freezes)
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), models.loss, budget="4x") as engine:
            for batch in models.batches(10):
                engine.step(batch)
            found.append(engine.plan.resting_bytes)
            model[0].requires_grad_(True)
            for batch in models.batches(10):
                engine.step(batch)
            found.append(engine.plan.resting_bytes)
    num_bytes = sum(parameter.nbytes for parameter in model[0].parameters())
    trained, _, frozen, freed = found
    assert frozen == trained - 2 * num_bytes  # one wave's, and its gradient in the round's sum
    assert freed == trained


@pytest.mark.parametrize(("update", "waves"), [("synchronous", 2), ("predicted", 1), ("neighbour", 1)])
def test_a_moving_average_is_the_plain_loops(update, waves):
    """Without a drain: it follows each update, the one of a flush too."""
    average = {"multi_avg_fn": get_ema_multi_avg_fn(0.9)}
    found = []
    for in_waves in (True, False):
        model = models.mlp(dropout=0.0, norm=False)
        optimizer, mean = sgd(model), AveragedModel(model, **average)
        if in_waves:
            options = {"waves": waves, "update": update, "after_update": mean.update_parameters}
            with wavelet.Wavelet(model, optimizer, models.loss, **options) as engine:
                for batch in models.batches(9):
                    engine.step(batch)
                assert update == "synchronous" or engine.runtime._lifecycle.running
        else:
            for batch in models.batches(9):
                optimizer.zero_grad()
                models.loss(model, batch).backward()
                optimizer.step()
                mean.update_parameters(model)
        assert mean.n_averaged == 9
        found.append(list(mean.module.parameters()))
    for mine, theirs in zip(*found, strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-6)


def test_after_update_may_write_the_weights():
    """As the critic of a WGAN wants it; a prediction is clipped at its next real update."""

    def clip(model):
        for parameter in model.parameters():
            parameter.clamp_(-0.1, 0.1)

    model = models.mlp(dropout=0.0, norm=False)
    with wavelet.Wavelet(model, sgd(model), models.loss, after_update=clip) as engine:
        for batch in models.batches(5):
            engine.step(batch)
    assert max(parameter.abs().max().item() for parameter in model.parameters()) < 0.1001
    with pytest.raises(ValueError, match="after_update is a int: it must be a function"):
        wavelet.Wavelet(model, sgd(model), models.loss, after_update=3)


class Targeted(nn.Module):
    """As in BYOL: a frozen network that follows the other one."""

    def __init__(self):
        super().__init__()
        self.online, self.target = models.mlp(dropout=0.0, norm=False), models.mlp(dropout=0.0, norm=False)
        self.target.requires_grad_(False)

    def follow(self):
        for slow, fast in zip(self.target.parameters(), self.online.parameters(), strict=True):
            slow.lerp_(fast, 0.1)

    def forward(self, x):
        return self.online(x), self.target(x.flip(0))


def apart(model, batch):
    mine, theirs = model(batch[0])
    return (mine - theirs).square().mean() + models.loss(model.online, batch)


def test_a_target_in_the_model_follows_whatever_the_timing():
    batches = models.batches(12)

    def trained(update, sleeps=False):
        pauses = random.Random(1)

        def loss(model, batch):
            if sleeps:
                time.sleep(pauses.choice([0, 0.004]))
            return apart(model, batch)

        model = Targeted()
        options = {"update": update, "after_update": Targeted.follow, "divide": False, "accumulate": 2}
        with wavelet.Wavelet(model, sgd(model), loss, **options) as engine:
            for batch in batches:
                engine.step(batch)
        return [parameter.detach().clone() for parameter in model.parameters()]

    model = Targeted()
    optimizer = sgd(model)
    for first, second in zip(batches[::2], batches[1::2], strict=True):
        optimizer.zero_grad()
        ((apart(model, first) + apart(model, second)) / 2).backward()
        optimizer.step()
        with torch.no_grad():
            model.follow()
    for mine, theirs in zip(trained("synchronous"), model.parameters(), strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-6)
    quiet = trained("predicted")
    models.assert_same(quiet, trained("predicted", sleeps=True))
    for mine, theirs in zip(quiet, model.parameters(), strict=True):
        torch.testing.assert_close(mine, theirs, rtol=0.2, atol=0.02)


def test_the_norm_of_a_gradient_is_that_of_the_plain_loop():
    model = models.mlp(dropout=0.0, norm=False)
    batch = models.batches(1)[0]
    models.loss(model, batch).backward()
    norm = torch.nn.utils.get_total_norm([parameter.grad for parameter in model.parameters()]).item()
    model.zero_grad()
    with wavelet.Wavelet(model, sgd(model), models.loss, accumulate=2, clip_grad_norm=0.01) as engine:
        first, second = engine.step(batch), engine.step(batch)
        assert first.grad_norm is None
        assert second.grad_norm == pytest.approx(norm)
    with wavelet.Wavelet(model, sgd(model), models.loss) as engine:
        assert engine.step(batch).grad_norm is None


@pytest.mark.parametrize(("waves", "accumulate"), [(1, 2), (2, 2), (2, 3), (2, 4), (3, 2)])
@pytest.mark.parametrize("update", ["predicted", "synchronous"])
def test_an_update_has_the_gradients_of_parts_that_were_frozen_since(update, waves, accumulate):
    data = models.batches(3 * accumulate + 1)
    serial = oracle.Serial(
        models.mlp(dropout=0.0, norm=False), momentum, rule=update, waves=waves, accumulate=accumulate
    )
    model = models.mlp(dropout=0.0, norm=False)
    with wavelet.Wavelet(
        model, momentum(model.parameters()), models.loss, waves=waves, update=update, accumulate=accumulate
    ) as engine:
        for number, batch in enumerate(data):
            models.train_half(model, number % 2)
            engine.step(batch)
            models.train_half(serial.model, number % 2)
            serial.step(batch)
    serial.close()
    models.assert_same(models.trained_weights(model), [each.detach() for each in serial.newest[0]])
    if update == "synchronous":
        for mine, theirs in zip(model.parameters(), plainly_trained(data, accumulate), strict=True):
            torch.testing.assert_close(mine.detach(), theirs, rtol=1e-3, atol=1e-5)


def plainly_trained(data, accumulate):
    model = models.mlp(dropout=0.0, norm=False)
    optimizer = momentum(model.parameters())
    for number, batch in enumerate(data):
        models.train_half(model, number % 2)
        left = min(accumulate, len(data) - number // accumulate * accumulate)
        (models.loss(model, batch) / left).backward()
        if (number + 1) % accumulate == 0 or number + 1 == len(data):
            optimizer.step()
            optimizer.zero_grad()
    return models.trained_weights(model)


@pytest.mark.parametrize("update", ["predicted", "synchronous"])
def test_a_budget_counts_the_gradients_of_all_parts_that_an_update_trains(update):
    model = models.mlp(dropout=0.0, norm=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wavelet.Wavelet(model, optimizer, models.loss, update=update, accumulate=2, budget="4x") as engine:
        for number, batch in enumerate(models.batches(12)):
            models.train_half(model, number % 2)
            engine.step(batch)
        assert engine.plan.profile.gradient_bytes == sum(parameter.nbytes for parameter in model.parameters())


def test_predictions_from_a_part_of_what_trains_are_warned_of():
    model = models.mlp(dropout=0.0)
    with wavelet.Wavelet(model, sgd(model), models.loss, accumulate=2) as engine:
        with warnings.catch_warnings():
            warnings.simplefilter("error")  # a layer that is freed, or frozen, once
            for number, batch in enumerate(models.batches(8)):
                model[0].requires_grad_(number not in (1, 2))
                engine.step(batch)
        with pytest.warns(UserWarning, match="overshoot and may diverge; use update='synchronous'"):
            for number, batch in enumerate(models.batches(6)):
                models.train_half(model, number % 2)
                engine.step(batch)


@pytest.mark.parametrize("update", ["predicted", "synchronous"])
def test_a_layer_frozen_amid_an_update_is_moved_once_also_after_a_reload(update):
    data, found = models.batches(3), []
    for reloads in (False, True):
        model = models.mlp(dropout=0.0)
        options = {"update": update, "accumulate": 3}
        engine = wavelet.Wavelet(model, sgd(model), models.loss, **options)
        for batch in data[:2]:
            engine.step(batch)
        model[0].requires_grad_(False)
        if reloads:
            state = engine.state_dict()
            engine.close()
            model = models.mlp(dropout=0.0)
            model[0].requires_grad_(False)  # which the waves of a new engine share
            engine = wavelet.Wavelet(model, sgd(model), models.loss, **options)
            engine.load_state_dict(state)
        engine.step(data[2])
        engine.close()
        found.append(models.trained_weights(model))
    models.assert_same(*found)
