"""Asynchronous strategies leave all ranks with equal weights after a flush, and name a rank that has failed."""

import gc
import pickle
import threading
import time

import pytest
import torch
import torch.distributed as dist

import wavelet
from tests.exchange.algorithms.test_random_strategies import train
from tests.exchange.ranks import fail_with, failures, run, run_all, started
from tests.exchange.training import model, sgd
from tests.support import models
from wavelet.exchange import EASGD, ParameterServer, ParzenSGD
from wavelet.exchange.sync.async_messages import Mailbox, _Kind
from wavelet.exchange.transport.ranks import Ranks
from wavelet.tools.cli.ranks import default_store

CHOICES = [
    lambda draw: ParameterServer(draw.choice([1, 2, 5])),
    lambda draw: EASGD(draw.choice([1, 4]), asynchronous=True),
    lambda draw: ParzenSGD(draw.choice([1, 3])),
]


def train_all(rank, size):
    def asynchronous_strategy(draw, size):
        return draw.choice(CHOICES)(draw)

    return [train(rank, size, seed, True, asynchronous_strategy, ["delayed"]) for seed in range(12)]


@pytest.mark.distributed
def test_after_each_flush_all_ranks_are_alike():
    for flushes, what in run(train_all, 3)[0]:
        for first, *others in flushes:
            assert all(torch.equal(a, b) for other in others for a, b in zip(first, other, strict=True)), what


def learned(rank, size):
    """How far the loss falls, and the weights. Halfway, the last rank stalls until the others have made all batches."""
    torch.manual_seed(0)
    net, right = model(), torch.randn(8, 4)
    data = [x for x, _ in models.batches(80, seed=rank)]

    def loss(net, x):
        if rank == size - 1 and len(losses) == 40:
            default_store().wait([f"{other} is done" for other in range(size - 1)])
        return torch.nn.functional.cross_entropy(net(x), (x @ right).argmax(1))

    losses = []
    with wavelet.Wavelet(net, sgd(net.parameters()), loss, exchange=ParameterServer(2)) as engine:
        for batch in data:
            losses.append(engine.step(batch).loss)
        default_store().set(f"{rank} is done", "")
        state = engine.state_dict()
        engine.flush()
        engine.load_state_dict(state)
        for batch in data:
            engine.step(batch)
    # Only the flushed weights hold the updates of all ranks. How many a rank sees before that depends on the timing.
    final = [torch.nn.functional.cross_entropy(net(x), (x @ right).argmax(1)).item() for x in data[-20:]]
    return sum(final) / sum(losses[:20]), models.trained_weights(net)


@pytest.mark.distributed
def test_a_rank_that_stalls_keeps_nobody_waiting_until_the_flush_and_a_state_goes_on():
    found = run(learned, 3)
    for share_of_first_loss, weights in found:
        assert share_of_first_loss < 0.5
        models.assert_same(weights, found[0][1])


class One(torch.nn.Module):
    """Each update of a rank adds 1 to its weight, so that the weight counts them."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))


def count(rank, size, make, options, counts):
    """The weight after each flush, between which this rank makes so many updates."""
    net, found = One(), []
    plain = torch.optim.SGD(net.parameters(), lr=1.0)
    with wavelet.Wavelet(net, plain, lambda net, x: -net.weight * x.mean(), exchange=make(), **options) as engine:
        for each in counts:
            for _ in range(each[rank]):
                engine.step(torch.ones(2, dtype=torch.float64))
                time.sleep(0.002 * rank)
            engine.flush()
            found.append(net.weight.item())
    return found


def whole():
    return ParameterServer(2, moving_rate=1.0)


@pytest.mark.distributed
def test_a_server_counts_every_update_once():
    cases = [
        (whole, {"update": update, "waves": waves}, [(7, 5), (0, 0), (3, 0), (5, 8)])
        for update, waves in (("predicted", 2), ("synchronous", 2), ("synchronous", 1), ("delayed", 2))
    ]
    for case, ranks in zip(cases, run_all(count, 2, cases), strict=True):
        assert ranks == ([12, 12, 15, 28],) * 2, case


def parzen():
    return ParzenSGD(1)


@pytest.mark.distributed
def test_a_rank_without_batches_takes_what_the_others_have():
    ((first, second),) = run_all(count, 2, [(parzen, {"waves": 1}, [(10, 0)])])
    assert first == second == [10]


def acknowledge_in_transit(rank, size):
    """Nobody receives before the barrier, so the weights are still in transit, as they would be on a slow link."""
    mailbox, arrivals = Mailbox(Ranks(None, torch.device("cpu"), 20)), threading.Semaphore(0)
    mailbox.send(1 - rank, _Kind.MESSAGE, tensors=[torch.tensor([rank, 7], dtype=torch.uint8)])
    mailbox.send(1 - rank, _Kind.REPLY)
    dist.barrier()
    mailbox.open(arrivals.release, lambda error: arrivals.release(2), set())
    for _ in range(2):
        arrivals.acquire()
    received = [(message.kind.name, message.content.tolist()) for message in mailbox.inbox]
    mailbox.close()
    return received


@pytest.mark.distributed
def test_an_acknowledgement_does_not_wait_for_weights_in_transit():
    assert run(acknowledge_in_transit, 2) == [[("MESSAGE", [sender, 7]), ("REPLY", [])] for sender in (1, 0)]


def loaded(rank, size):
    """Both go back to a state at the same batch, one long before the other."""
    net = One()
    plain = torch.optim.SGD(net.parameters(), lr=1.0)

    def loss(net, x):
        time.sleep(0.01 * rank)
        return -net.weight * x.mean()

    with wavelet.Wavelet(net, plain, loss, exchange=whole()) as engine:
        engine.step(torch.ones(2, dtype=torch.float64))
        engine.flush()
        state = engine.state_dict()
        for _ in range(2):
            for _ in range(20):
                engine.step(torch.ones(2, dtype=torch.float64))
            if state is not None:
                engine.load_state_dict(state)
                state = None
    return net.weight.item()


@pytest.mark.distributed
def test_what_a_rank_learns_after_loading_counts_though_others_load_later():
    assert run(loaded, 2) == [2 + 2 * 20] * 2


class Two(torch.nn.Module):
    """As `One`; the second weight is frozen at first."""

    def __init__(self):
        super().__init__()
        self.first, self.second = (torch.nn.Parameter(torch.zeros((), dtype=torch.float64)) for _ in range(2))
        self.second.requires_grad_(False)


def unfrozen(rank, size):
    """Both ranks free a layer before the same batch, one of them long before the other."""
    net = Two()
    plain = torch.optim.SGD(net.parameters(), lr=1.0)

    def loss(net, x):
        time.sleep(0.004 * (1 - rank))
        return -(net.first + net.second) * x.mean()

    with wavelet.Wavelet(net, plain, loss, exchange=whole()) as engine:
        for number in range(60):
            if number == 30:
                net.second.requires_grad_(True)
            engine.step(torch.ones(2, dtype=torch.float64))
    return net.first.item(), net.second.item()


@pytest.mark.distributed
def test_nothing_is_lost_when_ranks_free_a_layer_at_different_moments():
    assert run(unfrozen, 2) == [(120, 60)] * 2


def dropped(rank, size):
    net = model()
    engine = wavelet.Wavelet(net, sgd(net.parameters()), models.loss, exchange=ParameterServer(2))
    for number, batch in enumerate(models.batches(100_000, seed=rank)):
        if (rank, number) == (1, 10):
            del engine
            gc.collect()
            time.sleep(3600)
        engine.step(batch)


@pytest.mark.distributed
def test_a_rank_that_drops_its_engine_is_noticed():
    with started(fail_with, 2, dropped) as (folder, (first, _)):
        first.communicate()
        kind, text = pickle.loads((folder / "result0").read_bytes())
    assert kind == "ExchangeError"
    assert "rank 1 has dropped its engine without close()" in text


def gone(rank, size):
    net = model()

    def loss(net, batch):
        if rank == 2 and engine.waves and len(seen) == 20:
            raise KeyError("no such sample")
        seen.append(0)
        return models.loss(net, batch)

    seen = []
    with wavelet.Wavelet(net, sgd(net.parameters()), loss, exchange=ParameterServer(1)) as engine:
        for batch in models.batches(100_000, seed=rank):
            engine.step(batch)


@pytest.mark.distributed
def test_an_error_on_one_rank_is_told_to_the_others():
    first, second, third = failures(3, gone)
    assert third == ("KeyError", "'no such sample'")
    for kind, text in (first, second):
        assert kind == "ExchangeError"
        assert text.startswith("rank 2 ")


def neighbours(rank, size):
    net = model()
    wavelet.Wavelet(net, sgd(net.parameters()), models.loss, exchange=ParameterServer(1), update="neighbour")


@pytest.mark.distributed
def test_waves_with_weights_of_their_own_are_refused():
    for kind, text in failures(2, neighbours):
        assert kind == "ValueError"
        assert "ParameterServer sends the weights of a rank" in text
