"""Exact waves train as DDP does, whatever the program does with its weights."""

import pytest
import torch

from tests.exchange.ranks import run, run_all
from tests.support.models import assert_same
from wavelet.engine.synchronous.exact_waves.obstacles import SEPARABLE

from .scenarios import SCENARIOS, Images, WithoutOptimizations, with_ddp, with_engine

pytestmark = pytest.mark.distributed


def compare(rank, size, name):
    found = with_engine(SCENARIOS[name](rank), is_delayed=True)
    torch.testing.assert_close(found, with_ddp(SCENARIOS[name](rank)), rtol=1e-4, atol=1e-5)
    return found[0]


def assert_all_same(ranks):
    for weights in ranks[1:]:
        assert_same(weights, ranks[0])


def test_the_main_hazards():
    names = "ReadsWithoutAskingTheClass", "FirstRankMaps", "KeepsView", "UnknownOptimizer", "StepHook"
    for ranks in run_all(compare, 2, [(name,) for name in names]):
        assert_all_same(ranks)


@pytest.mark.parametrize("size", [2, 3])
def test_every_scenario(size, every_nth):
    for ranks in run_all(compare, size, [(name,) for name in every_nth(1 if size == 2 else 4, SCENARIOS)]):
        assert_all_same(ranks)


def with_and_without_delays(rank, size):
    assert_same(*(with_engine(WithoutOptimizations(rank), is_delayed=delays)[0] for delays in (False, True)))


def test_delays_change_no_bit():
    run(with_and_without_delays, 3)


def with_each_optimizer(rank, size):
    def train(kind, **options):
        scenario = Images(rank)
        scenario.model = torch.nn.Sequential(*(torch.nn.Linear(12, 12, bias=False) for _ in range(3)))
        weights = list(scenario.model.parameters())
        scenario.optimizer = [kind(weights[:2], lr=0.01), torch.optim.SGD(weights[2:], 0.1)]
        with scenario.engine(scheduler=None, waves=1, **options) as engine:
            for step in range(4):
                engine.step(scenario.batch(step))
        assert engine.schedule.optimizations[-1].is_on == (not options), (kind, engine.schedule.explain())
        return weights, scenario.optimizer[0].state_dict()["state"]

    for kind in sorted(SEPARABLE, key=str):
        torch.testing.assert_close(train(kind), train(kind, after_update=id), rtol=0, atol=0)


def test_each_known_optimizer_has_the_same_bits_bucket_by_bucket_as_in_one_step():
    run(with_each_optimizer, 2)
