"""Which blocks of a sharded model keep their weights: against all choices there are, and what two ranks then do."""

import dataclasses
import itertools
import json
import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as some
from torch import nn

import wavelet
from tests.exchange.ranks import run
from wavelet.exchange import Alone
from wavelet.planning import SLICES, Shard, ShardingPlan, SlicedLinear, gathered_as_one, plan_sharding, shard
from wavelet.planning.simulation.cluster import Link

LINK = Link(bytes_per_second=1e6, latency=1e-3)


def whole():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 32)) for _ in range(3)), head())


def head():
    return nn.Linear(32, 4096)


def loss(model, batch):
    return model(batch).square().mean()


def adam(model):
    return torch.optim.Adam(model.parameters(), lr=0.01)


@pytest.fixture(scope="module")
def profile():
    model = whole()
    return wavelet.profile(model, loss, torch.randn(4, 32), optimizer=adam(model), waves=(1,))


def test_a_block_that_is_gathered_twice_sends_half_as_much_again():
    """OSDP: 3(N−1)(α + S/(N·B)) to 2(N−1)(α + S/(N·B))."""
    twice = Shard("block", 4000)
    assert twice.seconds(4, LINK) == pytest.approx(3 * 3 * (1e-3 + 1e-3))
    assert twice.seconds(4, LINK) == pytest.approx(1.5 * twice._replace(stays=True).seconds(4, LINK))


@given(
    some.lists(some.integers(8, 60), min_size=0, max_size=3),
    some.lists(some.integers(8, 60), min_size=1, max_size=5),
    some.floats(0.3, 1.2),
)
@settings(max_examples=60, deadline=None, derandomize=True)
def test_no_choice_is_faster(profile, linear, others, share):
    """Of up to eight blocks. Linear layers may come in slices; others are whole."""
    blocks = [*((n, True) for n in linear), *((n, False) for n in others)]
    model = nn.Sequential(
        *(nn.Linear(n, n, bias=False) if cut else nn.Conv1d(n, n, 1, bias=False) for n, cut in blocks)
    )
    sizes = [4 * n * n for n, _ in blocks]
    bare = dataclasses.replace(profile, buffer_bytes=0, parameter_bytes=sum(sizes), optimizer_bytes=2 * sum(sizes))
    activations = max(profile.bytes.rising)
    falls = dataclasses.replace(profile.bytes, falling=(0,) * profile.num_blocks)
    bare = dataclasses.replace(bare, bytes=falls, paths=({str(number): 1 for number in range(len(blocks))},))
    room = int(share * (4 * max(sizes) + sum(sizes)))
    resting = 3 * sum(sizes) // 2

    def seconds(choice):
        room_needed = 4 * max(-(-size // slices) for size, (slices, _) in zip(sizes, choice, strict=True))
        room_needed += sum(size for size, (_, stays) in zip(sizes, choice, strict=True) if stays)
        times = (
            (2 if stays else 3) * slices * (1e-3 + size / slices / 2 / 1e6)
            for size, (slices, stays) in zip(sizes, choice, strict=True)
        )
        return sum(times) if room_needed <= room else math.inf

    options = [itertools.product(SLICES if cut else (1,), (False, True)) for _, cut in blocks]
    best = min(map(seconds, itertools.product(*options)))
    try:
        found = plan_sharding(model, bare, ranks=2, budget=activations + resting + room, link=LINK).seconds
    except wavelet.BudgetError:
        found = math.inf
    assert found == pytest.approx(best)


def test_tied_weights_and_what_is_used_without_a_call_stay_with_the_rest():
    model = nn.Module()
    model.embedding, model.layers = nn.Embedding(8, 4), nn.ModuleList([nn.Linear(4, 4), nn.ModuleList([nn.ReLU()])])
    model.tied, model.head = nn.Linear(4, 8), nn.Linear(4, 2)
    model.tied.weight = model.embedding.weight
    model.tasks = nn.ModuleDict({"one": nn.Linear(4, 2), "other": nn.Linear(4, 2)})
    assert [name for name, _ in gathered_as_one(model)] == ["layers.0", "head"]


def test_what_the_forward_does_not_call_stays_with_the_rest():
    class Reads(nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.head = nn.Linear(4, 4), nn.Linear(4, 2)

        def forward(self, x):
            return nn.functional.linear(self.body(x), self.head.weight)

    model = Reads()
    found = wavelet.profile(model, loss, torch.randn(4, 4), waves=(1,))
    plan = plan_sharding(model, found, ranks=2, budget="1GiB", link=LINK)
    assert [each.name for each in plan.shards] == ["body"]


def test_slices_are_frozen_as_the_layer_was():
    layer = nn.Linear(8, 3).requires_grad_(False)
    slices = SlicedLinear(layer, 4)
    assert not any(parameter.requires_grad for parameter in slices.parameters())
    x = torch.randn(5, 8)
    torch.testing.assert_close(slices(x), layer(x))


def _train(rank, size, plan):
    """Two ranks have the weights of one with all samples, with waves and without."""
    batches = torch.randn(6, 8, 32, generator=torch.Generator().manual_seed(1))
    mine = [batch[4 * rank :][:4] for batch in batches]  # of which each part has what it has of the whole
    model = shard(whole(), plan)
    optimizer = adam(model)
    for batch in mine:
        loss(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    waves = shard(whole(), plan)
    with wavelet.Wavelet(waves, adam(waves), loss) as engine:
        for batch in mine:
            engine.step(batch)
    alone, alone_in_waves = whole(), whole()
    optimizer = adam(alone)
    for batch in batches:
        loss(alone, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    with wavelet.Wavelet(alone_in_waves, adam(alone_in_waves), loss, exchange=Alone()) as engine:
        for batch in batches:
            engine.step(batch)
    for sharded, other in ((model, alone), (waves, alone_in_waves)):
        theirs = other.state_dict()
        sliced = {name: value.full_tensor() for name, value in sharded.state_dict().items()}
        theirs |= {
            f"3.{n}.weight": each for n, each in enumerate(theirs.pop("3.weight").chunk(plan.shards[-1].slices, 1))
        }
        theirs["3.0.bias"] = theirs.pop("3.bias")
        torch.testing.assert_close(sliced, dict(theirs), rtol=1e-3, atol=1e-4)


def test_two_ranks_train_what_one_does(profile):
    plan = plan_sharding(whole(), profile, ranks=2, budget="2600KiB", link=LINK)
    assert {each.stays for each in plan.shards} == {True, False}
    assert plan.shards[-1].slices > 1
    plan = ShardingPlan.from_json(json.loads(json.dumps(plan.to_json())))
    assert plan.peak_bytes <= 2600 * 2**10
    run(_train, 2, plan)


def test_refusals(profile):
    model = whole()
    with pytest.raises(wavelet.BudgetError, match=r"on 2 ranks each needs about \d+ MiB"):
        plan_sharding(model, profile, ranks=2, budget="1MiB", link=LINK)
    with pytest.raises(ValueError, match="the budget is a ratio"):
        plan_sharding(model, profile, ranks=2, budget="2x", link=LINK)
    plan = plan_sharding(model, profile, ranks=2, budget="1GiB", link=LINK)
    with pytest.raises(ValueError, match="another model"):
        shard(nn.Sequential(nn.Linear(3, 3)), plan)
