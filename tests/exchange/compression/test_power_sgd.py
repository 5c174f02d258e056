"""Compares PowerSGD with DDP and torch's own hook."""

import copy

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

import wavelet
from tests.exchange import ranks
from wavelet.exchange.buckets import BucketLayout
from wavelet.exchange.compression.power_sgd import START, PowerSGD


def loss(model, batch):
    return (model(batch) - batch[:, :8]).square().mean()


def train(model, batches, state=None, **options):
    model, exchange = copy.deepcopy(model), wavelet.exchange.AllReduce(compress="powersgd")
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), 0.1), loss, exchange=exchange, **options) as engine:
        if state:
            engine.load_state_dict(state)
        for batch in batches:
            engine.step(batch)
        state = engine.state_dict()
    return model.state_dict(), state


def compare(rank, size):
    torch.manual_seed(0)
    model, batches = nn.Linear(12, 8), torch.randn(size, 18, 6, 12)[rank]
    ddp = nn.parallel.DistributedDataParallel(copy.deepcopy(model))
    ddp.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=START), powerSGD_hook)
    optimizer = torch.optim.SGD(ddp.parameters(), 0.1)
    for batch in batches:
        loss(ddp, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(train(model, batches, update="synchronous")[0], ddp.module.state_dict())
    uneven = []
    for update in ("synchronous", "predicted", "delayed"):
        resumed, _ = train(model, batches[13:], train(model, batches[:13], update=update)[1], update=update)
        torch.testing.assert_close(resumed, train(model, batches, update=update)[0], rtol=0, atol=0)
        uneven.append(train(model, batches[3 * rank :], update=update)[0])
    return uneven


@pytest.mark.distributed
def test_it_matches_ddp_resumes_bitwise_and_takes_uneven_data():
    torch.testing.assert_close(*ranks.run(compare, 2), rtol=0, atol=0)


@pytest.mark.parametrize("value", [0.0, torch.inf, torch.nan])
def test_it_recovers_from_a_degenerate_gradient(value):
    weights, compression = [torch.zeros(8, 8)], PowerSGD(1)
    for entry in [*[value] * (START + 2), 2.0]:
        flat = torch.full((65,), entry)
        compression.reduce(BucketLayout(weights, [0], 2**20), [flat], weights, lambda tensor: tensor)
    torch.testing.assert_close(flat, torch.full((65,), 2.0))  # a matrix of rank 1 loses nothing
