"""Tests user-defined strategies, and that their mistakes are reported on all ranks."""

import warnings
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist

import wavelet
from tests.exchange.ranks import run_all
from tests.exchange.training import model, sgd
from tests.support import models
from wavelet.exchange import DiLoCo, LocalSGD, ParameterServer, Strategy

pytestmark = pytest.mark.distributed


class Returns(Strategy):
    def merge(self, me, mean):
        return [average.clone() for average in mean]


class Replaces(Strategy):
    def merge(self, me, mean):
        me.weights = mean


class StaysApart(Strategy):
    def merge(self, me, mean):
        for weight, average in zip(me.weights, mean, strict=True):
            weight.lerp_(average, 0.5)


class Misspells(Strategy):
    def merge(self, me, mean):
        me.keep("momentum")


class Sums(Strategy):
    unites, asynchronous = False, True

    def letters(self, me):
        return [(0, [weight.sum() for weight in me.weights])]


class Rates(Strategy):
    """Weights become the rate of the last update."""

    def merge(self, me, mean):
        for weight in me.weights:
            weight.fill_(me.rate)


def trained(rank, size, kind):
    net = model()
    try:
        with wavelet.Wavelet(net, sgd(net.parameters()), models.loss, exchange=kind(period=3)) as engine:
            for batch in models.batches(9, seed=rank):
                engine.step(batch)
    except (ValueError, wavelet.ExchangeError) as error:
        return str(error)
    return models.trained_weights(net)


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (Returns, "Returns.merge must write the tensors of me.weights in place"),
        (Replaces, "Replaces.merge must write the tensors of me.weights in place"),
        (
            StaysApart,
            "StaysApart must leave all ranks with equal weights. If merge is not meant to, set unites = False",
        ),
        (Sums, "Sums.letters must give a tensor like each of me.weights"),
        (Misspells, "'momentum' is not kept: name it in the strategy's keeps, which has nothing"),
    ],
)
def test_a_merge_with_a_mistake_is_told(kind, text):
    ((first, second),) = run_all(trained, 2, [(kind,)])
    assert text in first
    assert text in second


def test_a_merge_knows_the_rate():
    for weights in run_all(trained, 2, [(Rates,)])[0]:
        assert all(torch.equal(weight, torch.full_like(weight, 0.05)) for weight in weights)


def renamed(rank, size):
    """A state of mid-period, and a strategy that keeps the same under another name."""

    def make(name):
        class Keeps(Strategy):
            keeps = {name: True}  # noqa: RUF012

        net = model()
        return wavelet.Wavelet(net, sgd(net.parameters()), models.loss, exchange=Keeps(period=5))

    with make("phi") as engine:
        for batch in models.batches(7, seed=rank):
            engine.step(batch)
        state = engine.state_dict()
    with make("slow") as engine, pytest.raises(ValueError, match=r"saved with \['phi'\] kept .* keeps \['slow'\]"):
        engine.load_state_dict(state)


def test_a_state_with_other_things_kept_is_refused():
    run_all(renamed, 2, [()])


def test_classes_that_are_no_strategies_are_refused(tmp_path):
    class Undecorated(Strategy):
        share: float = 0.5

    class Listing(Strategy):
        keeps = ["start"]  # noqa: RUF012

    @dataclass(frozen=True, eq=False)
    class Decorated(Strategy):
        share: float = 0.5

    with pytest.raises(ValueError, match=r"Undecorated has settings .* write @dataclass\(frozen=True, eq=False\)"):
        Undecorated(5, share=0.2)
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/meet", rank=0, world_size=1)
    try:
        with pytest.raises(ValueError, match=r"Listing\.keeps must be a mapping"):
            Listing(5)
        for wrong in (
            type("Mute", (Strategy,), {"asynchronous": True}),
            type("Meets", (Strategy,), {"letters": Sums.letters}),
        ):
            with pytest.raises(ValueError, match="and set asynchronous = True, or do neither"):
                wrong(5)
        assert str(Decorated(5, share=0.2)) == "Decorated(period=5, share=0.2)"
        net = model()
        with pytest.raises(ValueError, match="exchange is the class Decorated: use an instance"):
            wavelet.Wavelet(net, sgd(net.parameters()), models.loss, exchange=Decorated)
    finally:
        dist.destroy_process_group()


def written(rank, size, kind):
    """Weights are clamped after each batch, otherwise on each rank: the warnings, and weights or an error."""
    net = model()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            with wavelet.Wavelet(net, sgd(net.parameters()), models.loss, exchange=kind(period=3)) as engine:
                for batch in models.batches(10, seed=rank):
                    engine.step(batch)
                    engine.drain()
                    with torch.no_grad():
                        net[0].weight.clamp_(-0.1, 0.1)
            found = models.trained_weights(net)
        except ValueError as error:
            found = str(error)
    return [each.filename for each in caught if "weights were modified between" in str(each.message)], found


def test_what_is_written_while_ranks_are_apart_is_warned_of_once_where_it_parts_them():
    for places, found in run_all(written, 2, [(DiLoCo,)])[0]:
        assert places == [__file__]
        assert "other weights than rank 0" in found
    for kind in (LocalSGD, ParameterServer):
        ((nowhere, first), (_, second)) = run_all(written, 2, [(kind,)])[0]
        assert nowhere == []
        models.assert_same(first, second)
