"""A user's own `Exchange` works through the callbacks of `Setting`, and the built-in ones accept a user's `Setting`."""

import inspect
from dataclasses import dataclass
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import wavelet
from tests.support import models
from wavelet.exchange import AllReduce, Choice, Exchange, ExchangeRuntime, LocalSGD, Setting, Share

from .ranks import run

RULES = ("synchronous", "predicted", "delayed")
CALLBACKS = {
    "newest": ("newest_wave", ()),
    "share": ("round_share", (1, 7)),
    "was_read": ("release_sum", (1,)),
    "fold": ("take_gradients", (1, [0])),
    "running": ("wave_stream", (1,)),
    "unscale": ("unscale_gradients", ([], 1)),
    "inverse_scale": ("inverse_loss_scale", (1,)),
    "wait": ("wait_until", (7, bool)),
    "changed": ("notify_waiters", ()),
    "listen": ("add_gradient_listener", (1, print)),
    "counts": ("loss_counts", ()),
    "embeddings": ("embedding_indexes", ()),
}
"""For each callback, the method that corresponds to it and arguments for a call."""
OPTIONAL = ("listen", "counts", "embeddings")


def setting_with(callbacks, weights=()):
    return Setting([weights], num_trajectories=1, buffers=[], num_parts=2, predicting=(), early=True, **callbacks)


@pytest.mark.parametrize("name", CALLBACKS)
def test_each_callback_and_its_method_reach_each_other(name):
    method, arguments = CALLBACKS[name]
    callbacks = {each: mock.Mock() for each in CALLBACKS}
    runtime = setting_with(callbacks).runtime
    results = [getattr(runtime, method)(*arguments), getattr(Setting.of(runtime), name)(*arguments)]
    assert [each for each, callback in callbacks.items() if callback.called] == [name]
    assert callbacks[name].call_args_list == [mock.call(*arguments)] * 2
    returns = inspect.signature(getattr(ExchangeRuntime, method)).return_annotation is not None
    assert results == [callbacks[name].return_value if returns else None] * 2


def test_optional_callbacks_keep_their_defaults():
    weight, heard = nn.Parameter(torch.ones(2)), []
    setting = Setting.of(setting_with({each: mock.Mock() for each in CALLBACKS if each not in OPTIONAL}, [weight]))
    assert (setting.counts, setting.embeddings()) == (None, ())
    assert (setting.early, setting.num_parts, setting.num_trajectories) == (True, 2, 1)
    setting.listen(0, heard.append)
    weight.sum().backward()
    assert heard == [0]


def test_a_replaced_callback_is_called():
    runtime = setting_with({each: mock.Mock() for each in CALLBACKS})
    setting, exchange = Setting.of(runtime), Exchange()
    exchange.attach(setting)
    assert setting.runtime is runtime
    setting.unscale = mock.Mock()
    assert exchange.finish(0, [None], Share(3)) == ([None], 3)
    setting.unscale.assert_called_once_with([], 0)
    runtime.unscale.assert_not_called()


class FoldingExchange(Exchange):
    """Takes each gradient during the backward and sums them afterwards, using only the released callbacks."""

    num_ranks = 2

    def attach(self, setting):
        super().attach(setting)
        self.setting, self.taken = setting, {}
        for wave in range(len(setting.weights)):
            setting.listen(wave, lambda index, wave=wave: self.taken.update({index: setting.fold(wave, [index])[0]}))

    def joins(self, wave):
        return False

    def finish(self, wave, total, share):
        assert all(gradient is None for gradient in total)
        gradients = [self.taken.pop(index) for index in range(len(self.setting.weights[wave]))]
        self.setting.unscale(gradients, wave)
        for gradient in gradients:
            dist.all_reduce(gradient)
        return gradients, share.size * self.num_ranks


@dataclass(frozen=True, eq=False)
class Folding(Choice):
    def make(self, channel):
        return FoldingExchange()


def rebuilding(choice):
    """Return a subclass of ``choice`` whose exchange gets a `Setting` made with the released constructor."""

    class Rebuilding(choice):
        def make(self, channel):
            exchange = super().make(channel)
            attach, names = exchange.attach, inspect.signature(Setting).parameters
            exchange.attach = lambda setting: attach(Setting(**{name: getattr(setting, name) for name in names}))
            return exchange

    return Rebuilding


def train(rank, exchange, **options):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    with wavelet.Wavelet(net, optimizer, models.loss, exchange=exchange, **options) as engine:
        for batch in models.batches(4, seed=rank):
            engine.step(batch)
    return [weight.detach() for weight in net.parameters()]


def train_pairs(rank, size):
    """Return pairs of final weights, from a built-in exchange and from its counterpart that uses the callbacks."""
    one_wave = [{"update": "synchronous"}, {"update": "delayed", "waves": 1}]
    pairs = [(train(rank, AllReduce(), **options), train(rank, Folding(), **options)) for options in one_wave]
    for choice, arguments in ((AllReduce, ()), (LocalSGD, (2,))):
        both = (choice, rebuilding(choice))
        pairs += [[train(rank, each(*arguments), update=update) for each in both] for update in RULES]
    return pairs


def test_exchanges_that_use_the_callbacks_train_like_the_built_in_ones():
    for pairs in run(train_pairs, 2):
        assert len(pairs) == 8
        for built_in, own in pairs:
            models.assert_same(built_in, own)
