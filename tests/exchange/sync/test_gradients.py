"""Tests the all-reduce of missing, frozen, complex, shared and infinite gradients."""

import threading
import time

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import wavelet
from tests.exchange.ranks import run
from tests.exchange.training import sgd
from tests.support import models, oracle
from tests.support.processes import until
from wavelet.engine.asynchronous import staggering
from wavelet.exchange import AllReduce, buckets

pytestmark = pytest.mark.distributed


class Branches(nn.Module):
    """``left`` is used by batches whose first label is even, ``right`` by others, ``never`` by none."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(8, 16)
        self.left, self.right, self.never = nn.Linear(16, 4), nn.Linear(16, 4), nn.Linear(16, 4)

    def forward(self, x, side):
        return (self.left if side == 0 else self.right)(torch.relu(self.first(x)))


def branch_loss(model, batch):
    x, y, side = batch
    return cross_entropy(model(x, side), y)


def sided(rank, count=8):
    """Rank 0 always goes left; rank 1 goes right in the odd batches, so ``right`` is used on one rank only."""
    plain = models.batches(count, seed=50 + rank)
    return [(x, y, rank * (number % 2)) for number, (x, y) in enumerate(plain)]


def train_branches(rank, size, waves):
    model = Branches()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    with wavelet.Wavelet(model, optimizer, branch_loss, waves=waves, update="neighbour") as engine:
        for batch in sided(rank):
            engine.step(batch)
    return models.trained_weights(model)


@pytest.mark.parametrize("waves", [1, 2])
def test_a_parameter_unused_on_one_rank_counts_as_zero_there_and_one_unused_on_all_stays(waves):
    first, second = run(train_branches, 2, waves)
    torch.set_num_threads(2 // waves)
    right = oracle.train_ranks(
        Branches(), lambda p: torch.optim.AdamW(p, lr=0.01, weight_decay=0.1), branch_loss, [sided(0), sided(1)],
        rule="neighbour", waves=waves,
    )  # fmt: skip
    models.assert_same(first, second)
    models.assert_same(first, right)
    models.assert_same(first[-2:], list(Branches().never.parameters()))  # not even its weight decay


class Rotation(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.turn = nn.Parameter(torch.randn(4, 4, dtype=torch.complex64))
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.last = nn.Linear(8, 4)

    def forward(self, x):
        z = torch.view_as_complex(x.view(-1, 4, 2)) @ self.turn.conj()
        return self.last(torch.view_as_real(z).reshape(-1, 8)) * self.scale


class Shared(nn.Module):
    """One layer used three times, inside checkpoints that may be re-entrant: its gradient comes in parts."""

    def __init__(self, reentrant, pause=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.pause = pause  # in its backward, between the parts
        self.first, self.last = nn.Linear(8, 16), nn.Linear(16, 4)
        inner = nn.Sequential(nn.Linear(16, 16), nn.Tanh())
        self.layers = nn.ModuleList([models.Checkpointed(inner, reentrant=reentrant) for _ in range(3)])

    def forward(self, x):
        x = self.first(x)
        for layer in self.layers:
            x = layer(x)
            if self.pause:
                x.register_hook(lambda _: time.sleep(self.pause))
        return self.last(x)


def make(name):
    return {
        "complex": Rotation,
        "reentrant": lambda: Shared(True),
        "checkpoint": lambda: Shared(False),
        "conv": lambda: _conv().to(memory_format=torch.channels_last),
        "double": _mixed,
    }[name]()


def _conv():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 8, 3), nn.Flatten(), nn.Linear(8 * 16, 4))


def _mixed():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), _Widen(), nn.Linear(16, 4).double())


class _Widen(nn.Module):
    def forward(self, x):
        return x.double()


def batches_for(name, rank):
    return models.batches(8, seed=20 + rank, image=name == "conv")


def train_kind(rank, size, name, bucket_mb):
    model = make(name)
    exchange = AllReduce(bucket_mb=bucket_mb)
    with wavelet.Wavelet(
        model, sgd(model.parameters(), 0.02), models.loss, update="neighbour", exchange=exchange
    ) as engine:
        for batch in batches_for(name, rank):
            engine.step(batch)
    return models.trained_weights(model)


@pytest.mark.parametrize("name", ["complex", "reentrant", "checkpoint", "conv", "double"])
def test_models_of_many_kinds_equal_the_oracle_with_buckets_of_any_size(name):
    torch.set_num_threads(1)
    batches = [batches_for(name, rank) for rank in range(2)]
    right = oracle.train_ranks(make(name), lambda p: sgd(p, 0.02), models.loss, batches, rule="neighbour", waves=2)
    for bucket_mb in (25, 1e-4):
        first, second = run(train_kind, 2, name, bucket_mb)
        models.assert_same(first, second)
        models.assert_same(first, right)


def train_scaled(rank, size):
    model = models.mlp(dropout=0.0, norm=False)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10)
    data = models.batches(8, seed=rank)
    if rank == 1:
        data[3][0][0, 0] = float("inf")  # on this rank alone
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, grad_scaler=scaler) as engine:
        for batch in data:
            engine.step(batch)
    return models.trained_weights(model), scaler.get_scale()


def test_a_gradient_that_is_infinite_on_one_rank_is_skipped_on_all():
    (first, scale), (second, others) = run(train_scaled, 2)
    assert scale == others == 2.0**9
    models.assert_same(first, second)
    assert all(bool(weight.isfinite().all()) for weight in first)


def last_part(rank, size, update):
    """The batches that end a round and whose first bucket was summed before their backward came to the first layer."""
    buckets.LEAST_BYTES = 256
    staggering.is_wavelets = lambda _: True  # the hooks below only wait, and must do so in a wave's thread
    net = nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 16), nn.Linear(16, 4))
    summed = []

    def waiting(ready):
        def wait(_):
            last = threading.main_thread() if update == "synchronous" else engine.runtime._waves[1].thread
            exchange, is_last = engine.runtime.exchange, last is threading.current_thread()
            flight = exchange._leaving[1]
            if is_last and exchange._order is not None:  # the first exchange learns it
                until(lambda: ready(exchange._runtime, flight))
                summed.append(flight.number)

        return wait

    def loss(model, batch):
        first = model[0](batch)
        second = model[1](first)
        third = model[2](second)
        first.register_hook(waiting(lambda _, flight: flight.has(2)))
        second.register_hook(waiting(lambda _, flight: flight.has(1)))  # what the ranks' parts weigh
        third.register_hook(waiting(lambda runtime, flight: runtime.round_share(1, flight.number) is not None))
        return third.square().mean()

    with wavelet.Wavelet(net, sgd(net.parameters()), loss, update=update) as engine:
        for batch, _ in models.batches(6, seed=rank):
            engine.step(batch)
    return summed[2::3]


@pytest.mark.parametrize("update", ["predicted", "synchronous"])
def test_buckets_leave_while_the_last_backward_of_a_round_still_runs(update):
    assert run(last_part, 2, update) == [[1, 2, 3, 4, 5] if update == "synchronous" else [3, 5, 7, 9, 11]] * 2


def go_on_with_parts(rank, size):
    """A new process does not know which gradients come in parts; in a slow backward the first part could leave."""

    def engine():
        net = Shared(True, pause=0.02)
        return net, wavelet.Wavelet(net, sgd(net.parameters(), 0.02), models.loss)

    buckets.LEAST_BYTES = 256
    data = models.batches(6, seed=rank)
    net, whole = engine()
    with whole:
        for number, batch in enumerate(data):
            if number == 3:
                state = whole.state_dict()
            whole.step(batch)
    undisturbed = models.trained_weights(net)
    net, continued = engine()
    with continued:
        continued.load_state_dict(state)
        for batch in data[3:]:
            continued.step(batch)
    return undisturbed, models.trained_weights(net)


def test_gradients_that_come_in_parts_after_a_run_is_continued():
    for undisturbed, continued in run(go_on_with_parts, 2):
        models.assert_same(undisturbed, continued)


def one_sample(rank, size, sizes):
    """One wave has no sample in the first updates, in which the order of the gradients is agreed on."""
    net = models.mlp(dropout=0.0, norm=False)
    with wavelet.Wavelet(net, sgd(net.parameters()), models.loss, exchange=AllReduce(timeout=30)) as engine:
        for batch in models.batches(5, size=sizes[rank], seed=rank):
            time.sleep(0.05 * rank)
            engine.step(batch)
    return models.trained_weights(net)


@pytest.mark.parametrize("sizes", [(1, 1), (1, 4), (4, 1)])
def test_ranks_whose_first_batches_have_one_sample(sizes):
    models.assert_same(*run(one_sample, 2, sizes))


def train_in_turns(rank, size, options, begins):
    """One half of the model with the first batch of an update, the other with the second; ``begins`` says which."""
    model = models.mlp(dropout=0.0, norm=False)
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, accumulate=2, **options) as engine:
        for number, batch in enumerate(models.batches(8, seed=rank)):
            models.train_half(model, (number + begins[rank]) % 2)
            engine.step(batch)
    return models.trained_weights(model)


@pytest.mark.parametrize("begins", [(0, 0), (0, 1)])
def test_an_update_has_the_gradients_of_parts_that_were_frozen_since(begins):
    first, second = run(train_in_turns, 2, {"update": "synchronous"}, begins)
    models.assert_same(first, second)
    model = models.mlp(dropout=0.0, norm=False)
    optimizer = sgd(model.parameters())
    data = list(zip(*(models.batches(8, seed=rank) for rank in range(2)), strict=True))
    for number, batches in enumerate(data):
        for rank, batch in enumerate(batches):
            models.train_half(model, (number + begins[rank]) % 2)
            (models.loss(model, batch) / 4).backward()
        if number % 2:
            optimizer.step()
            optimizer.zero_grad()
    for mine, theirs in zip(first, models.trained_weights(model), strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("exchange", ["AllReduce()", "LocalSGD(period=2)"])
def test_ranks_are_alike_after_updates_of_parts_that_were_frozen_since(exchange):
    models.assert_same(*run(train_in_turns, 2, {"exchange": exchange}, (0, 0)))


def train_a_branch(rank, size):
    """What the first wave has in the end of a branch that rank 1 alone uses."""
    model, options = Branches(), {"exchange": "LocalSGD(period=1)", "accumulate": 2}
    with wavelet.Wavelet(model, sgd(model.parameters()), branch_loss, **options, update="predicted") as engine:
        for x, y in models.batches(6, seed=rank):
            engine.step((x, y, rank))
        engine.drain()
        place = [name for name, _ in model.named_parameters()].index("right.weight")
        return engine.runtime._rule.weights[0][place].detach().clone()


def test_a_prediction_has_what_another_rank_has_trained():
    assert not any(torch.equal(each, Branches().right.weight) for each in run(train_a_branch, 2))


def go_on(rank, size, knows):
    """From a state within an update; an earlier version did not save what it trains."""
    data = models.batches(4, seed=rank)
    options = {"accumulate": 4, "update": "synchronous"}
    model = models.mlp(dropout=0.0, norm=False)
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, **options) as engine:
        for batch in data[:2]:
            engine.step(batch)
        state = engine.state_dict()
    if not knows:
        del state["trained"]
    model = models.mlp(dropout=0.0, norm=False)
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, **options) as engine:
        engine.load_state_dict(state)
        for batch in data[2:]:
            engine.step(batch)
    return models.trained_weights(model)


def test_a_state_of_an_earlier_version_goes_on_within_an_update():
    new, old = (run(go_on, 2, knows)[0] for knows in (True, False))
    models.assert_same(new, old)
    assert not torch.equal(old[0], models.trained_weights(models.mlp(dropout=0.0, norm=False))[0])
