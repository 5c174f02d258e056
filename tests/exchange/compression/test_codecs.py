"""Tests the codecs that compress weight changes, alone and in training on several ranks."""

import pytest
import torch

import wavelet
from tests.exchange import local_oracle
from tests.exchange.ranks import run, run_all
from tests.exchange.training import model, sgd
from tests.support import models
from wavelet.exchange import DiLoCo, DreamDDP, LocalSGD
from wavelet.exchange.compression.codecs import codec_of

KINDS = ["bf16", "int8", "int4", "sparse", 0.5]


def numbers(count):
    generator = torch.Generator().manual_seed(count)
    return torch.randn(count, generator=generator) * torch.rand(count, generator=generator)


@pytest.mark.parametrize("count", [1, 256, 5000, 70_000])
def test_lower_precision(count):
    """To the nearest bfloat16; to the nearest of as many steps as the bits have, up to each chunk's largest."""
    change = numbers(count)
    assert torch.equal(sent(change, "bf16"), change.bfloat16().float())
    for name, most in (("int8", 127), ("int4", 7)):
        for part, chunk in zip(sent(change, name).split(256), change.split(256), strict=True):
            step = chunk.abs().max() / most
            torch.testing.assert_close(part, (chunk / step).round() * step)


def sent(change, kind):
    codec = codec_of(kind)
    return codec.unpack(codec.pack(change), len(change))


@pytest.mark.parametrize("count", [4096, 5000])
def test_the_largest_in_two_bits(count):
    """The 64 largest of each chunk keep their places and signs; their sizes are the means of the two halves."""
    change = numbers(count)
    for part, chunk in zip(sent(change, "sparse").split(4096), change.split(4096), strict=True):
        order = chunk.abs().argsort(descending=True)[:64]
        for half in (order[:32], order[32:]):
            torch.testing.assert_close(part[half], chunk[half].sign() * chunk[half].abs().mean())
        assert part.count_nonzero() == 64


def test_small_chunks_are_dropped():
    change = numbers(256 * 8)
    sizes = change.view(8, 256).norm(dim=1)
    kept = sent(change, 0.5).view(8, 256)
    for chunk, got, size in zip(change.view(8, 256), kept, sizes, strict=True):
        assert torch.equal(got, chunk if size > sizes.median() else torch.zeros(256))


@pytest.mark.parametrize(("kind", "less"), [("bf16", 2), ("int8", 3.9), ("int4", 7.7), ("sparse", 100), (0.5, 1.9)])
def test_how_much_less_is_sent(kind, less):
    assert 4 * 2**20 / codec_of(kind).pack(numbers(2**20)).nbytes >= less


def test_nothing_is_dropped_with_a_share_of_zero():
    assert codec_of(0.0) is codec_of(None) is None


@pytest.mark.parametrize("compress", ["fp4", 1.0, -0.5, True])
def test_refusals(compress):
    with pytest.raises(ValueError, match="is not known: use None, 'bf16', 'int8', 'int4', 'sparse', or a drop"):
        codec_of(compress)


class Rounded(local_oracle.Mean):
    """The mean of what has changed since all were alike, in bfloat16; what rounding took goes with the next change."""

    def __init__(self, ranks, period):
        super().__init__(ranks, period)
        self.alike = [p.detach().clone() for p in ranks[0].weights(0)]
        self.left = [[torch.zeros_like(p) for p in self.alike] for _ in ranks]

    @torch.no_grad()
    def mix(self, trajectory, ranks, closes=False):
        if closes:
            super().mix(trajectory, ranks, closes)
            return
        for index, alike in enumerate(self.alike):
            total = torch.zeros_like(alike)
            for rank, left in zip(ranks, self.left, strict=True):
                change = rank.weights(trajectory)[index] - alike + left[index]
                left[index] = change - change.bfloat16().float()
                total += change.bfloat16().float()
            alike.add_(total / len(ranks))
            for rank in ranks:
                rank.weights(trajectory)[index].copy_(alike)


def trained(rank, size, exchange, arguments, options=None, count=13):
    """Weights before and after the flush, and the loss of the last batches."""
    net = model()
    with wavelet.Wavelet(
        net, sgd(net.parameters()), models.loss, exchange=exchange(**arguments), **(options or {})
    ) as engine:
        losses = [engine.step(batch).loss for batch in models.batches(count, seed=100 + rank)]
        engine.drain()
        before = models.trained_weights(net)
    return before, models.trained_weights(net), sum(losses[-10:])


@pytest.mark.distributed
def test_in_bfloat16_the_ranks_equal_a_serial_loop():
    found = run(trained, 2, LocalSGD, {"period": 3, "compress": "bf16"}, {"waves": 1}, 13)
    rule = {"rule": "synchronous", "waves": 1}
    batches = (models.batches(13, seed=100 + rank) for rank in range(2))
    ranks = [local_oracle.Rank(model(), sgd, models.loss, each, **rule) for each in batches]
    for weights, (_, mine, _) in zip(local_oracle.train(ranks, Rounded(ranks, 3)), found, strict=True):
        models.assert_same(mine, weights)


@pytest.mark.distributed
def test_whatever_is_sent_ranks_are_alike_and_learn(every_nth):
    plain = {"period": 4}
    cases = [
        (kind, {**plain, **more, "compress": compress}, options, 80)
        for kind, more in ((LocalSGD, {}), (DiLoCo, {"outer_momentum": 0.5}), (DreamDDP, {"measure": False}))
        for compress, options in zip(KINDS, ({}, {"waves": 1}, {"update": "neighbour"}, {}, {}), strict=True)
    ]
    cases = every_nth(3, cases)  # each codec and each strategy
    whole = run(trained, 2, LocalSGD, plain, {}, 80)[0][2]
    for case, (first, second) in zip(cases, run_all(trained, 2, cases), strict=True):
        models.assert_same(first[1], second[1])
        assert first[2] < 1.5 * whole, case


def compressed_and_continued(rank, size, compress):
    """Saved between two mixings, with what was left out of the first."""
    data, exchange = models.batches(12, seed=rank), LocalSGD(4, compress=compress)
    net = model()
    with wavelet.Wavelet(net, sgd(net.parameters()), models.loss, exchange=exchange) as engine:
        for number, batch in enumerate(data):
            if number == 6:
                state = engine.state_dict()
            engine.step(batch)
    undisturbed = models.trained_weights(net)
    with wavelet.Wavelet(net := model(), sgd(net.parameters()), models.loss, exchange=exchange) as engine:
        engine.load_state_dict(state)
        for batch in data[6:]:
            engine.step(batch)
    return undisturbed, models.trained_weights(net)


@pytest.mark.distributed
@pytest.mark.parametrize("compress", ["int4", "sparse"])
def test_a_run_that_is_continued_is_bitwise_the_same(compress):
    for undisturbed, continued in run(compressed_and_continued, 2, compress):
        models.assert_same(undisturbed, continued)
