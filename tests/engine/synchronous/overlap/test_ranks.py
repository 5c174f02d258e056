"""On two ranks all batches of an update overlap but the last, which sends the gradient during its backward."""

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.exchange.ranks import run
from tests.support.texts import assert_close, schedule_as_large
from wavelet.exchange import AllReduce

from .cases import OVERLAPPING, assert_same_buffers, classify, cnn, contrast, schedules_of_steps, update_of

pytestmark = pytest.mark.distributed
UPDATES = 3


def train(rank, loss, way):
    """Return the model, and how many batches have overlapped in the last update."""
    model = cnn(dropout=0.3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(rank)
    updates = [update_of(2 * number + rank) for number in range(UPDATES)]
    if way == "plain":
        for batches in updates:
            for batch in batches:
                (loss(model, batch) / len(batches) / 2).backward()
            for parameter in model.parameters():
                dist.all_reduce(parameter.grad)
            optimizer.step()
            optimizer.zero_grad()
        return model, []

    trained = DistributedDataParallel(model, broadcast_buffers=False) if "DDP" in way else model
    options = OVERLAPPING | ({"exchange": AllReduce(overlap_forward=True)} if "waves" in way else {})
    with wavelet.Wavelet(trained, optimizer, loss, accumulate=4 if way == "step" else 1, **options) as engine:
        schedules = schedules_of_steps(engine)
        for batches in updates:
            if way == "step":
                steps = engine.step_many(batches)
            else:
                steps = engine.backward_many(iter(batches) if "iterator" in way else batches, scale=1 / len(batches))
                optimizer.step()
                optimizer.zero_grad()
    return model, [schedules[step.number].batches for step in steps]


def statistics_of_ranks(model):
    """Return the mean of the ranks' running statistics, which the engine's synchronization keeps."""
    total = torch.cat([buffer.flatten().float() for buffer in model.buffers()])
    dist.all_reduce(total)
    return total


def compare_ways(rank, size):
    schedule_as_large()
    torch.set_num_threads(2)
    for loss in (classify, contrast):
        reference, _ = train(rank, loss, "plain")
        for way, wanted in {"step": [3, 3, 3, 1], "backward": [3, 3, 3, 1], "DDP": [1] * 4}.items():
            model, overlaps = train(rank, loss, way)
            assert overlaps == wanted, way
            assert_close(list(model.parameters()), list(reference.parameters()))
            torch.testing.assert_close(statistics_of_ranks(model), statistics_of_ranks(reference))
            if way == "DDP":
                assert_same_buffers(model, reference)
    return True


def test_batch_norm_dropout_and_a_contrastive_loss():
    assert run(compare_ways, 2) == [True, True]


def compare_iterators(rank, size):
    reference, _ = train(rank, classify, "plain")
    for way in ("iterator", "iterator under DDP", "iterator with waves"):
        model, _ = train(rank, classify, way)
        assert_close(list(model.parameters()), list(reference.parameters()))
    return True


def test_the_gradients_of_an_iterator_are_averaged_over_the_ranks():
    assert run(compare_iterators, 2) == [True, True]


def reduce_in_the_loss(rank, size):
    def loss(model, batch):
        value = classify(model, batch)
        total = value.detach().clone()
        dist.all_reduce(total)
        return value * total

    schedule_as_large()
    torch.set_num_threads(2)
    reference, _ = train(rank, loss, "plain")
    model, overlaps = train(rank, loss, "step")
    assert_close(list(model.parameters()), list(reference.parameters()))
    return overlaps


def test_a_collective_in_the_loss_runs_once():
    assert run(reduce_in_the_loss, 2) == [[3, 3, 3, 1]] * 2
