"""Each strategy gives an unedited script the weights that it gives an engine."""

import copy

import pytest
import torch
import torch.distributed as dist

import wavelet
from tests.exchange import ranks
from tests.support import models
from wavelet.exchange.parsing import KINDS, complete_choice_of

from .scripts import Script, adam, assert_close, batches_of

pytestmark = pytest.mark.distributed

NUM_STEPS = 9
"""Not a multiple of the periods, so that the end has to average."""


def sgd(weights):
    return torch.optim.SGD(weights, 0.05)


CASES = [
    ("AllReduce()", adam, "synchronous"),
    ("AllReduce(compress=powersgd)", adam, "synchronous"),
    ("AllReduce(compress=powersgd)", adam, "delayed"),
    ("LocalSGD(period=2)", adam, "synchronous"),
    ("LocalSGD(period=2, warmup=3, compress=int8)", adam, "synchronous"),
    ("LocalSGD(period=2)", adam, "neighbour"),
    ("DiLoCo(period=4)", adam, "synchronous"),
    ("DiLoCo(period=2, stream=true)", adam, "synchronous"),
    ("DiLoCo(period=2, stream=true)", adam, "neighbour"),
    ("DreamDDP(period=4, measure=false)", adam, "synchronous"),
    ("BMUF(period=2)", sgd, "synchronous"),
    ("BiasedLocalSGD(period=2, periods=[2, 2])", sgd, "synchronous"),
    ("CELGC(period=2, max_norm=0.01)", sgd, "synchronous"),
    ("EASGD(period=2)", sgd, "synchronous"),
    ("Gossip(period=2)", adam, "synchronous"),
    ("SSDSGD(period=2)", sgd, "synchronous"),
    ("PrivateGossip(period=2, max_norm=0.5, noise=0)", sgd, "synchronous"),
]
BY_MESSAGES = "ParameterServer(period=2)", "ParzenSGD(period=2)"
"""Their results depend on when the messages arrive."""


def test_the_cases_have_every_strategy():
    named = {complete_choice_of(text).func for text in (*(case[0] for case in CASES), *BY_MESSAGES)}
    assert named == set(KINDS)


def train_both(rank, size, exchange, make_optimizer, update):
    model = models.mlp(dropout=0.0, norm="Private" not in exchange)  # which refuses BatchNorm's statistics
    scripts_model = copy.deepcopy(model)
    options = {"exchange": exchange, "update": update}
    with wavelet.Wavelet(model, make_optimizer(model.parameters()), models.loss, **options) as engine:
        for batch in batches_of(rank, NUM_STEPS):
            engine.step(batch)
        engine.drain()
        before_end = models.trained_weights(model)
    with wavelet.patch(**options):
        script = Script(make_optimizer, scripts_model).train(NUM_STEPS)
        assert_close(script.weights(), before_end)
    assert_close(script.model.state_dict(), model.state_dict())
    return script.weights()


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case[0]} {case[2]}")
def test_a_strategy_is_the_engines(case):
    first, second = ranks.run(train_both, 2, *case)
    assert_close(first, second)


def train_by_messages(rank, size, exchange):
    with wavelet.patch(exchange=exchange):
        script = Script(sgd)
        script.batches = iter(batches_of(rank, 1) * 41)
        first = script.backward().item()
        script.train(39)
    assert script.backward().item() < 0.8 * first
    return script.weights()


@pytest.mark.parametrize("exchange", BY_MESSAGES)
def test_a_strategy_of_messages_learns_and_ends_with_equal_weights(exchange):
    assert_close(*ranks.run(train_by_messages, 2, exchange))


def save_and_load(rank, size):
    with wavelet.patch(exchange="DiLoCo(period=2)"):
        script = Script()
        saved = copy.deepcopy(script.train(2).model.state_dict())
        script.train(3).model.load_state_dict(saved)
    assert_close(script.weights(), [saved[name] for name, _ in script.model.named_parameters()])
    return saved


def test_a_checkpoint_after_a_period_has_the_mean_buffers_and_the_last_average_spares_loaded_weights():
    assert_close(*ranks.run(save_and_load, 2))


def stay_apart(rank, size):
    calls = []
    with wavelet.patch(exchange="DiLoCo(period=2, stream=true)"):
        script = Script()
        script.wrapped._sync_buffers = lambda: calls.append("broadcast")
        script.train(3)
        apart = script.weights()
        if rank == 0:
            script.backward()  # which begins an average that no step ends
    dist.barrier()
    assert not calls
    return apart, script.weights()


def test_ddp_sends_nothing_and_a_last_forward_of_one_rank_does_not_hang():
    (first_apart, first), (second_apart, second) = ranks.run(stay_apart, 2)
    assert not torch.equal(first_apart[0], second_apart[0])
    assert_close(first, second)
