"""Adam gets the fused kernel only where that has the loop's result, in an engine and under the launcher."""

from contextlib import nullcontext

import numpy
import pytest
import torch
from torch import nn
from torch.optim import Adam

import wavelet


def with_one_counter(weights):
    optimizer, counter = Adam(weights, 0.1), torch.zeros(())
    for weight in weights:
        optimizer.state[weight] = {"step": counter, "exp_avg": weight.data * 0, "exp_avg_sq": weight.data * 0}
    return optimizer


OPTIMIZERS = {
    "a weight that is listed twice": lambda weights: Adam([*weights, weights[0]], 0.1),
    "a shared counter": with_one_counter,
    "an integer for amsgrad": lambda weights: Adam(weights, 0.1, amsgrad=1),
    "None for amsgrad": lambda weights: Adam(weights, 0.1, amsgrad=None),
    "an integer for maximize": lambda weights: Adam(weights, 0.1, maximize=0),
    "an array as the rate": lambda weights: Adam(weights, numpy.where(True, 0.1, 0.2)),
}


def loss(model, batch):
    return model(batch).square().mean()


def trained(kind, way):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 1))
    optimizer, batches = OPTIMIZERS[kind](list(model.parameters())), torch.randn(3, 4, 5)
    if way == "engine":
        with wavelet.Wavelet(model, optimizer, loss) as engine:
            for batch in batches:
                engine.step(batch)
        return model.state_dict()
    with wavelet.patch() if way == "launcher" else nullcontext():
        for batch in batches:
            loss(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.filterwarnings("ignore:optimizer contains a parameter group with duplicate")
@pytest.mark.parametrize("way", ["engine", "launcher"])
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_the_update_is_the_loops(kind, way):
    torch.testing.assert_close(trained(kind, way), trained(kind, "plain"))
