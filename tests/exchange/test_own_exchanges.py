"""A user's own `Exchange` works through `ExchangeRuntime`."""

from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

import wavelet
from tests.support import models
from wavelet.exchange import AllReduce, Choice, Exchange

from .ranks import run


class FoldingExchange(Exchange):
    """Takes each gradient during the backward, and sums them afterwards."""

    num_ranks = 2

    def attach(self, runtime):
        super().attach(runtime)
        self.runtime, self.taken = runtime, {}
        for wave in range(len(runtime.weights)):
            runtime.add_gradient_listener(wave, partial(self._take, wave))

    def _take(self, wave, index):
        (self.taken[index],) = self.runtime.take_gradients(wave, [index])

    def joins(self, wave):
        return False

    def finish(self, wave, total, share):
        assert all(gradient is None for gradient in total)
        gradients = [self.taken.pop(index) for index in range(len(self.runtime.weights[wave]))]
        self.runtime.unscale_gradients(gradients, wave)
        for gradient in gradients:
            dist.all_reduce(gradient)
        return gradients, share.size * self.num_ranks


@dataclass(frozen=True, eq=False)
class Folding(Choice):
    def make(self, channel):
        return FoldingExchange()


def train(rank, exchange, **options):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    with wavelet.Wavelet(net, optimizer, models.loss, exchange=exchange, **options) as engine:
        for batch in models.batches(4, seed=rank):
            engine.step(batch)
    return [weight.detach() for weight in net.parameters()]


def train_pairs(rank, size):
    one_wave = [{"update": "synchronous"}, {"update": "delayed", "waves": 1}]
    return [(train(rank, AllReduce(), **options), train(rank, Folding(), **options)) for options in one_wave]


def test_an_own_exchange_trains_like_the_built_in_one():
    for pairs in run(train_pairs, 2):
        assert len(pairs) == 2
        for built_in, own in pairs:
            models.assert_same(built_in, own)
