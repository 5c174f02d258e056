"""Exact waves train as DDP does, whatever the program does with its weights."""

import pytest
import torch

from tests.exchange.ranks import run, run_all
from tests.support.models import assert_same
from wavelet.exact_waves.steps import SEPARABLE

from .scenarios import SCENARIOS, Images, WithoutOptimizations, with_ddp, with_engine

pytestmark = pytest.mark.distributed


def train_both(rank, size, name):
    return with_engine(SCENARIOS[name](rank), is_delayed=True), with_ddp(SCENARIOS[name](rank))


def assert_like_ddp(size, names):
    """The ranks do not compare, since one that failed alone would leave the others waiting in the next scenario."""
    for name, ranks in zip(names, run_all(train_both, size, [(name,) for name in names]), strict=True):
        (first_weights, _), _ = ranks[0]
        for found, wanted in ranks:
            torch.testing.assert_close({name: found}, {name: wanted}, rtol=1e-4, atol=1e-5)
            assert_same(found[0], first_weights)


def test_the_main_hazards():
    reads = "ReadsWithoutAskingTheClass", "FirstRankMaps", "FirstRankConvertsState", "FirstRankAssignsData"
    assert_like_ddp(2, [*reads, "KeepsView", "UnknownOptimizer", "StepHook"])


@pytest.mark.parametrize("size", [2, 3])
def test_every_scenario(size, every_nth):
    assert_like_ddp(size, every_nth(1 if size == 2 else 4, SCENARIOS))


def with_and_without_delays(rank, size):
    assert_same(*(with_engine(WithoutOptimizations(rank), is_delayed=delays)[0] for delays in (False, True)))


def test_delays_change_no_bit():
    run(with_and_without_delays, 3)


def with_each_optimizer(rank, size):
    def train(kind, *, has_hook):
        scenario = Images(rank)
        scenario.model = torch.nn.Sequential(*(torch.nn.Linear(12, 12, bias=False) for _ in range(3)))
        weights = list(scenario.model.parameters())
        scenario.optimizer = [kind(weights[:2], lr=0.01), torch.optim.SGD(weights[2:], 0.1)]
        for optimizer in scenario.optimizer if has_hook else ():
            optimizer.register_step_post_hook(lambda *_: None)
        with scenario.engine(scheduler=None, waves=1) as engine:
            for step in range(4):
                engine.step(scenario.batch(step))
        assert engine.schedule.optimizations[-1].is_on != has_hook, (kind, engine.schedule.explain())
        return weights, scenario.optimizer[0].state_dict()["state"]

    for kind in sorted(SEPARABLE, key=str):
        torch.testing.assert_close(train(kind, has_hook=False), train(kind, has_hook=True), rtol=0, atol=0)


def test_each_known_optimizer_has_the_same_bits_bucket_by_bucket_as_in_one_step():
    run(with_each_optimizer, 2)
