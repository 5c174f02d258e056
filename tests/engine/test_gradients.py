"""Bugs reported in other projects about the gradients of shared, unused and frozen weights, and their accumulation.

A number in a test's name is that of the report, which is PyTorch's unless another project is named.
"""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.engine.asynchronous.user_changes import each_rule
from tests.support import oracle
from tests.support.models import assert_same, batches, loss, trained_weights

from .engines import make, momentum, small


class Shared(nn.Module):
    def __init__(self, reentrant):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.last, self.reentrant = nn.Linear(8, 8), nn.Linear(8, 4), reentrant

    def forward(self, x):
        x = self.layer(x)
        x = checkpoint(self.layer, x, use_reentrant=self.reentrant)
        return self.last(self.layer(x))


@pytest.mark.parametrize("reentrant", [True, False])
@each_rule
def test_55248_a_shared_weight_inside_and_outside_a_checkpoint(rule, reentrant):
    """A weight used twice, once in a recomputation, was marked ready twice: the wrapper raised or averaged twice."""
    data = batches(8, size=6)
    expected = oracle.train(Shared(reentrant), momentum, loss, data, rule=rule, waves=2)
    model, engine = make(Shared(reentrant), update=rule)
    with engine:
        for batch in data:
            engine.step(batch)
    assert_same(trained_weights(model), expected.weights)


class Sometimes(nn.Module):
    """A branch that only some batches use, and one that none does."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.always, self.sometimes, self.never = nn.Linear(8, 4), nn.Linear(8, 4), nn.Linear(8, 4)

    def forward(self, x):
        return self.always(x) + (self.sometimes(x) if x[0, 0] > 0 else 0)


@pytest.mark.parametrize("accumulate", [1, 2, 3])
@each_rule
@pytest.mark.filterwarnings("ignore:the batch is split")  # its branch depends on the first sample
def test_22049_parameters_that_some_batches_do_not_use(rule, accumulate):
    """Waiting for gradients that never come hung, or raised. A missing one counts as zero beside one that is there."""
    data = batches(18, size=6)
    expected = oracle.train(Sometimes(), momentum, loss, data, rule=rule, waves=2, accumulate=accumulate)
    model = Sometimes()
    optimizer = momentum(model.parameters())
    before = copy.deepcopy(model.never)
    with wavelet.Wavelet(model, optimizer, loss, update=rule, accumulate=accumulate, resync=None) as engine:
        for batch in data:
            engine.step(batch)
    assert_same(trained_weights(model), expected.weights)
    assert_same(trained_weights(model.never), trained_weights(before))
    assert all(p not in optimizer.state or not optimizer.state[p] for p in model.never.parameters())


@pytest.mark.parametrize("rule", ["predicted", "neighbour", "delayed"])
def test_fairscale_368_a_weight_frozen_amid_an_accumulation(rule):
    """The wrapper had noted at the start what is trained. Half a sum of gradients must not move a frozen weight."""
    model, engine = make(update=rule, accumulate=2)
    data = batches(8, size=6)
    with engine:
        for batch in data[:6]:
            engine.step(batch)
        engine.drain()
        before = [copy.deepcopy(engine.runtime._rule.weights[wave][0].detach()) for wave in range(2)]
        model[0].weight.requires_grad_(False)
        for batch in data[6:]:
            engine.step(batch)
        engine.drain()
        after = [weights[0].detach() for weights in engine.runtime._rule.weights]
    if rule in ("delayed", "predicted"):  # there is one such weight, which both waves have now
        before = [before[engine.runtime._rule.newest]] * 2
    assert_same(after, before)


@pytest.mark.parametrize(("rule", "updates"), [("neighbour", 4), ("delayed", 4), ("synchronous", 4)])
def test_accelerate_1726_accumulation_is_counted_in_updates(rule, updates):
    """no_sync around backward alone had no effect, so every micro-batch made an update."""
    calls = []
    model = small()
    optimizer = momentum(model.parameters())
    optimizer.register_step_post_hook(lambda *_: calls.append(1))
    with wavelet.Wavelet(model, optimizer, loss, update=rule, accumulate=3) as engine:
        for batch in batches(12, size=6):
            engine.step(batch)
    assert len(calls) == updates


class ByItself(Sometimes):
    """Each sample decides by itself, so that some microbatches do not use the branch."""

    def forward(self, x):
        chosen = x[:, 0] > 0.5
        return self.always(x).index_put((chosen,), self.sometimes(x[chosen]), accumulate=True)


@pytest.mark.parametrize("case", ["reentrant", "checkpointed", "unused"])
def test_55248_and_22049_in_the_microbatches_of_the_default_rule(large_models, case):
    model, data = ByItself() if case == "unused" else Shared(case == "reentrant"), batches(6, size=12)
    expected = oracle.train(copy.deepcopy(model), momentum, loss, data, rule="synchronous", waves=1, accumulate=2)
    with wavelet.Wavelet(model, momentum(model.parameters()), loss, accumulate=2, microbatches="auto") as engine:
        for batch in data:
            engine.step(batch)
            assert engine.schedule.microbatches > 1, engine.schedule
    assert engine.schedule.waves == (2 if case == "unused" else 1)
    torch.testing.assert_close(trained_weights(model), expected.weights)
