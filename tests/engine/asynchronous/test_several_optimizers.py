"""A list of optimizers: each steps once an update, as in a loop that steps them one after the other."""

import pytest
import torch
from torch import nn

import wavelet
from tests.support import oracle
from tests.support.models import assert_same, batches, loss, trained_weights

from .optimizers import each_rule, small


class Both(torch.optim.Optimizer):
    """What a user without this would write: matrices go to one optimizer, vectors to another."""

    def __init__(self, parameters):
        self.parts = pair(parameters)
        super().__init__([p for part in self.parts for group in part.param_groups for p in group["params"]], {})
        self.param_groups = [group for part in self.parts for group in part.param_groups]

    def step(self, closure=None):
        for part in self.parts:
            part.step()


def pair(parameters):
    parameters = list(parameters)
    return [
        torch.optim.SGD([p for p in parameters if p.dim() > 1], lr=0.1, momentum=0.9),
        torch.optim.Adam([p for p in parameters if p.dim() == 1], lr=0.01),
    ]


def trained(data, *, rule="predicted", between=lambda number, optimizers: None, **options):
    model = small()
    optimizers = pair(model.parameters())
    with wavelet.Wavelet(model, optimizers, loss, update=rule, resync=None, **options) as engine:
        for number, batch in enumerate(data):
            between(number, optimizers)
            engine.step(batch)
    return trained_weights(model), optimizers


@each_rule
def test_each_steps_once_an_update(rule):
    data = batches(14, size=6)
    expected = oracle.train(small(), Both, loss, data, rule=rule, waves=2, resync=None)
    weights, optimizers = trained(data, rule=rule, fused=False)
    assert_same(weights, expected.weights)
    for optimizer in optimizers:
        assert all(optimizer.state[p] for group in optimizer.param_groups for p in group["params"])


def test_rates_and_schedulers_of_each_hold():
    def halve(number, optimizers):
        if number == 5:
            optimizers[1].param_groups[0]["lr"] /= 2

    data = batches(10, size=6)
    weights, _ = trained(data, rule="synchronous", between=halve)
    model = small()
    optimizers = pair(model.parameters())
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizers[1], [5], gamma=0.5)
    with wavelet.Wavelet(model, optimizers, loss, update="synchronous", scheduler=scheduler) as engine:
        for batch in data:
            engine.step(batch)
    assert_same(weights, trained_weights(model))


@each_rule
def test_a_run_resumes_bitwise(rule):
    data = batches(11, size=6)
    whole, _ = trained(data, rule=rule)
    model, resumed = small(), small()
    with wavelet.Wavelet(model, pair(model.parameters()), loss, update=rule, resync=None) as engine:
        for batch in data[:5]:
            engine.step(batch)
        state = engine.state_dict()
    with wavelet.Wavelet(resumed, pair(resumed.parameters()), loss, update=rule, resync=None) as engine:
        engine.load_state_dict(state)
        for batch in data[5:]:
            engine.step(batch)
    assert_same(trained_weights(resumed), whole)


def test_loading_one_of_them_midway_leaves_the_others_as_they_are():
    def reload(number, optimizers):
        if number == 6:
            optimizers[0].load_state_dict(optimizers[0].state_dict())

    data = batches(12, size=6)
    assert_same(trained(data, between=reload)[0], trained(data)[0])


def test_their_order_counts_when_a_state_is_loaded():
    model = small()
    with wavelet.Wavelet(model, pair(model.parameters()), loss) as engine:
        engine.step(batches(1, size=6)[0])
        state = engine.state_dict()
    other = small()
    with wavelet.Wavelet(other, pair(other.parameters())[::-1], loss) as engine:
        with pytest.raises(ValueError, match="saved with SGD, Adam, this engine has Adam, SGD"):
            engine.load_state_dict(state)


def test_invalid_optimizer_lists_are_refused():
    model = small()
    one = torch.optim.SGD(model.parameters(), lr=0.1)
    for optimizers, message in (
        ([], "an empty list"),
        ([one, "adam"], "holds a str"),
        ([one, torch.optim.Adam(model.parameters())], "the same parameter"),
    ):
        with pytest.raises(ValueError, match=message):
            wavelet.Wavelet(model, optimizers, loss)


@pytest.mark.usefixtures("asynchronous_rule")
def test_a_group_added_to_one_of_them_is_refused_and_no_work_is_lost():
    model = small()
    first, second = pair(model.parameters())
    moved = first.param_groups[0]["params"].pop()
    with wavelet.Wavelet(model, [first, second], loss) as engine:
        engine.step(batches(1, size=6)[0])
        second.add_param_group({"params": [moved]})
        with pytest.raises(ValueError, match="make a new engine"):
            engine.step(batches(1, size=6)[0])
        second.param_groups.pop()
        engine.step(batches(1, size=6)[0])


def test_zero_grad_of_one_in_a_loss_clears_its_own_gradients():
    """A loss that runs a backward of its own, of which one optimizer's part is thrown away."""

    def with_backward(model, batch):
        (0.5 * loss(model, batch)).backward()
        optimizers[1].zero_grad()
        return loss(model, batch)

    data = batches(3, size=6)
    model, plain = small(), small()
    optimizers = pair(model.parameters())
    with wavelet.Wavelet(model, optimizers, with_backward, waves=1) as engine:
        for batch in data:
            engine.step(batch)
    theirs = pair(plain.parameters())
    for batch in data:
        plain.zero_grad()
        (0.5 * loss(plain, batch)).backward()
        theirs[1].zero_grad()
        loss(plain, batch).backward()
        for each in theirs:
            each.step()
    for one, other in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(one, other)


class Words(nn.Module):
    """Embeddings with sparse gradients, and a dense layer."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.last = nn.Embedding(50, 8, sparse=True), nn.Linear(8, 2)

    def forward(self, x):
        return self.last(self.words(x).mean(1))


def test_sparse_adam_beside_adam_is_the_plain_loop():
    def entropy(model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def make(model):
        return [torch.optim.SparseAdam(model.words.parameters()), torch.optim.Adam(model.last.parameters())]

    generator = torch.Generator().manual_seed(0)
    data = [(torch.randint(0, 50, (8, 5), generator=generator), torch.arange(8) % 2) for _ in range(8)]
    model, plain = Words(), Words()
    with wavelet.Wavelet(model, make(model), entropy, update="synchronous") as engine:
        for batch in data:
            engine.step(batch)
    optimizers = make(plain)
    for batch in data:
        entropy(plain, batch).backward()
        for each in optimizers:
            each.step()
            each.zero_grad()
    for one, other in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-6)
