"""Ranks with different settings or diverged weights raise an error, and invalid arguments are refused."""

import pytest
import torch
import torch.distributed as dist
from torch import nn

import wavelet
from tests.support import models
from wavelet.exchange import BMUF, AllReduce
from wavelet.exchange.transport import ranks

from .ranks import failures, run
from .training import sgd

pytestmark = pytest.mark.distributed


def train_with_a_freeze(rank, size, which):
    model = models.mlp(dropout=0.0, norm=False)
    found = []
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, exchange=AllReduce()) as engine:
        for number, batch in enumerate(models.batches(12, seed=rank)):
            if number == 6:
                engine.drain()
                found += [
                    model[1].inner[0].weight.clone() if hasattr(model[1], "inner") else model[1][0].weight.clone()
                ]
                model[1].requires_grad_(False)
                if which == "ranks differ" and rank == 1:
                    model[2].requires_grad_(False)
            engine.step(batch)
    return [*found, model[1][0].weight.clone(), *models.trained_weights(model)]


def test_a_layer_frozen_midway_stays_on_all_ranks():
    first, second = run(train_with_a_freeze, 2, "same")
    models.assert_same(first, second)
    assert torch.equal(first[0], first[1])
    assert not torch.equal(first[2], models.trained_weights(models.mlp(dropout=0.0, norm=False))[0])


def test_ranks_that_freeze_different_layers_are_told():
    for kind, text in failures(2, train_with_a_freeze, "ranks differ"):
        assert kind == "ExchangeError"
        assert "require a gradient" in text


def freeze_and_run_out(rank, size, waves, freezes):
    """Rank 0 has the 8 batches, rank 1 but 5; before the fifth a layer is frozen, or no longer."""
    model = models.mlp(dropout=0.0, norm=False)
    model[1].requires_grad_(freezes)
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, waves=waves) as engine:
        for number, batch in enumerate(models.batches((8, 5)[rank], seed=rank)):
            if number == 4:
                model[1].requires_grad_(not freezes)
            engine.step(batch)
    return models.trained_weights(model)


@pytest.mark.parametrize("waves", [2, 3])
@pytest.mark.parametrize("freezes", [True, False])
def test_a_rank_that_has_run_out_helps_with_the_layers_that_train_now(waves, freezes):
    """A wave that has had no batch since the change once took part with the layers of before."""
    models.assert_same(*run(freeze_and_run_out, 2, waves, freezes))


def learn(model, optimizer):
    for batch in models.batches(3):
        models.loss(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()


def differ(rank, size, name):
    model = models.mlp(norm=False) if name != "parameters" or rank == 0 else models.mlp(norm=False, depth=2)
    if name == "strides":
        name, model = "parameters", nn.Conv2d(3, 8, 3)
        if rank == 1:
            model = model.to(memory_format=torch.channels_last)
    if name == "the version of wavelet" and rank == 1:
        wavelet.engine.common.meeting.__version__ = "0.0.1"
    options = {"accumulate": 1 + rank} if name == "accumulate" else {}
    exchange = AllReduce(bucket_mb=25 + rank) if name == "bucket_mb" else None
    optimizer = sgd(model.parameters())
    if name == "state of the optimizer" and rank == 0:  # it alone has loaded a checkpoint
        learn(model, optimizer)
    with wavelet.Wavelet(model, optimizer, models.loss, exchange=exchange, **options):
        pass


@pytest.mark.parametrize(
    "name",
    ["parameters", "strides", "accumulate", "bucket_mb", "the version of wavelet", "state of the optimizer"],
)
def test_ranks_that_would_train_differently_are_refused(name):
    for kind, text in failures(2, differ, name):
        assert kind == "ValueError"
        assert f"rank 1 has {name.replace('strides', 'parameters')}=" in text


def go_on_after_training_apart(rank, size):
    torch.manual_seed(rank)
    model = models.mlp(dropout=0.0, norm=False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    learn(model, optimizer)
    with wavelet.Wavelet(model, optimizer, models.loss, exchange=AllReduce(check_every=1)) as engine:
        for batch in models.batches(6, seed=rank):
            engine.step(batch)
    return models.trained_weights(model)


def test_ranks_begin_alike_whatever_they_have_learnt_before():
    models.assert_same(*run(go_on_after_training_apart, 2))


def drift(rank, size):
    model = models.mlp(dropout=0.0, norm=False)
    exchange = AllReduce(check_every=2)
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, exchange=exchange) as engine:
        for number, batch in enumerate(models.batches(12, seed=rank)):
            if number == 5 and rank == 1:
                engine.drain()
                with torch.no_grad():
                    model[0].bias[0] += 1e-3
            engine.step(batch)


def test_check_every_finds_weights_that_differ():
    for kind, text in failures(2, drift):
        assert kind == "ExchangeError"
        assert "the weights of the ranks differ" in text


def test_arguments_that_make_no_sense(tmp_path):
    with pytest.raises(ValueError, match="AllReduce needs"):
        AllReduce()
    model = models.mlp()
    with pytest.raises(ValueError, match="all is not known: give one of AllReduce"):
        wavelet.Wavelet(model, sgd(model.parameters()), models.loss, exchange="all")
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/meet", rank=0, world_size=1)
    try:
        for wrong in ({"bucket_mb": 0}, {"compress": "int8"}, {"check_every": 0}, {"timeout": -1}, {"group": 3}):
            with pytest.raises(ValueError, match=next(iter(wrong))):
                AllReduce(**wrong)
        with pytest.raises(ValueError, match="must be the shorter one"):
            wavelet.Wavelet(model, sgd(model.parameters()), models.loss, exchange=AllReduce(timeout=400))
        sparse = nn.Sequential(nn.Embedding(10, 8, sparse=True), nn.Linear(8, 4))
        with pytest.raises(ValueError, match="sparse"):
            wavelet.Wavelet(sparse, sgd(sparse.parameters()), models.loss, exchange=AllReduce(compress="bf16"))
        with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, exchange=AllReduce()) as engine:
            engine.step(models.batches(1)[0])  # one rank is no rank
    finally:
        dist.destroy_process_group()


def make_late(rank, size):
    """Rank 1 never makes its engine."""
    ranks.PATIENCE = 2.0
    if rank == 0:
        wavelet.Wavelet(model := models.mlp(), sgd(model.parameters()), models.loss, exchange=AllReduce(timeout=2))


def test_a_rank_without_an_engine_is_named():
    (kind, text), other = failures(2, make_late)
    assert other is None
    assert (kind, text) == ("ExchangeError", "rank 1 has not made its engine within 2 s: all ranks make one together.")


def profile_a_batch(rank, size):
    """One rank alone cannot have its batch measured; the others must not wait for it."""
    model = models.mlp(dropout=0.0, norm=False)
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, update="predicted", budget="2x") as engine:
        for number, batch in enumerate(models.batches(8, seed=rank)):
            if (rank, number) == (0, 1):
                with torch.profiler.profile(), pytest.raises(ValueError, match="stop yours"):
                    engine.step(batch)
            engine.step(batch)
    return models.trained_weights(model)


def test_a_batch_that_one_rank_refuses_before_it_has_begun():
    models.assert_same(*run(profile_a_batch, 2))


def write_under_momentum(rank, size, nesterov):
    """The rate is 0, so that nothing is learned: what the user writes stays."""
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    seen = []
    exchange = BMUF(period=2, nesterov=nesterov)
    with wavelet.Wavelet(model, optimizer, lambda model, x: model(x).square().mean(), exchange=exchange) as engine:
        for number in range(14):
            if number == 5:
                with torch.no_grad():
                    model.weight.fill_(1.0)
            engine.step(torch.ones(2, 1))
            if number == 9:
                engine.flush()
            if number > 5:
                seen.append(model.weight.item())
    return seen


@pytest.mark.parametrize("nesterov", [False, True])
def test_weights_that_the_user_writes_are_not_taken_for_progress(nesterov):
    for seen in run(write_under_momentum, 2, nesterov):
        assert seen == [1.0] * 8
