"""Batches of samples of unlike cost: who takes which is as good as exhaustive search has it, and changes no update."""

import itertools

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import wavelet
from tests.exchange.ranks import run
from tests.support.oracle import taken_by
from wavelet.jobs.balanced import _cut, _deal


def random_costs(count, seed):
    return torch.randint(1, 30, (count,), generator=torch.Generator().manual_seed(seed)).tolist()


def passes(monkeypatch, size, *arguments, epoch=0, **options):
    """What each of ``size`` ranks gets in a pass."""
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    monkeypatch.setattr(dist, "get_world_size", lambda: size)
    found = []
    for rank in range(size):
        monkeypatch.setattr(dist, "get_rank", lambda rank=rank: rank)
        batches = wavelet.BalancedBatches(*arguments, **options)
        batches.set_epoch(epoch)
        found.append(list(batches))
        assert len(batches) == len(found[-1])
    return found


@pytest.mark.parametrize("padded", [False, True])
@pytest.mark.parametrize(
    ("size", "accumulate", "count", "left"),
    [(2, 1, 40, 0), (3, 1, 40, 0), (3, 1, 38, 2), (4, 1, 20, 0), (2, 3, 52, 4), (1, 2, 12, 0)],
)
def test_an_update_has_the_samples_that_a_random_order_gives(monkeypatch, padded, size, accumulate, count, left):
    orders, of_update = [], 4 * size * accumulate
    for epoch in range(2):
        options = {"accumulate": accumulate, "padded": padded, "seed": 5, "epoch": epoch}
        ranks = passes(monkeypatch, size, random_costs(count, 0), 4, **options)
        order = torch.randperm(count, generator=torch.Generator().manual_seed(5 + epoch)).tolist()
        updates = zip(*(zip(*[iter(batches)] * accumulate, strict=True) for batches in ranks), strict=True)
        for number, batches in enumerate(map(list, map(itertools.chain.from_iterable, updates))):
            assert all(batches)
            assert sorted(itertools.chain(*batches)) == sorted(order[number * of_update :][:of_update])
        orders.append(list(itertools.chain(*itertools.chain(*zip(*ranks, strict=True)))))
        assert len(set(orders[-1])) == len(orders[-1]) == count - left
    assert orders[0] != orders[1]


def cost_of(share, padded):
    return len(share) * max(share) if padded else sum(share)


def best(costs, num_shares, padded):
    """Of all ways to give each sample to somebody, and at least one to everybody."""
    ways = itertools.product(range(num_shares), repeat=len(costs))
    shares = ([[c for c, to in zip(costs, way, strict=True) if to == n] for n in range(num_shares)] for way in ways)
    return min(max(cost_of(share, padded) for share in each) for each in shares if all(each))


@pytest.mark.parametrize("seed", range(12))
def test_no_division_is_much_better(seed):
    num_shares = 2 + seed % 2
    costs = sorted(random_costs(num_shares + seed % 6, seed), reverse=True)
    for divide, padded, factor in [(_cut, True, 1), (_deal, False, 4 / 3 - 1 / (3 * num_shares))]:
        shares = [[costs[place] for place in share] for share in divide(costs, num_shares)]
        assert sorted(itertools.chain(*shares), reverse=True) == costs
        assert all(shares)
        assert max(cost_of(share, padded) for share in shares) <= factor * best(costs, num_shares, padded) + 1e-9


@pytest.mark.parametrize("cost", [0.7, 0.1, 1 / 3, 1e-9])
def test_costs_need_not_be_whole_numbers(cost):
    for count in range(1, 50):
        assert _cut([cost] * count, 1) == [list(range(count))]


def test_the_bound_is_met_by_grahams_example():
    """Shares of 11 where 9 is possible, for three machines."""
    shares = _deal([5, 5, 4, 4, 3, 3, 3], 3)
    assert max(sum([5, 5, 4, 4, 3, 3, 3][place] for place in share) for share in shares) == 11


def test_both_waves_get_about_as_much(monkeypatch):
    costs = random_costs(640, 1)
    for rank in passes(monkeypatch, 2, costs, 16):
        for batch in rank:
            parts = (torch.tensor(batch)[part].tolist() for part in taken_by(2, len(batch)))
            first, second = (sum(costs[each] for each in part) for part in parts)
            assert abs(first - second) <= 30


def samples():
    numbers = torch.Generator().manual_seed(3)
    return torch.randn(36, 8, generator=numbers), torch.randint(0, 4, (36,), generator=numbers)


def net():
    torch.manual_seed(0)
    return nn.Linear(8, 4)


def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def train(rank, size):
    """Weights of ranks that take 6 samples of each update in one batch, or in two."""
    inputs, labels = samples()
    found = []
    for accumulate in (1, 2):
        model = net()
        order = wavelet.BalancedBatches(random_costs(36, 2), 6 // accumulate, accumulate=accumulate, padded=True)
        loader = DataLoader(torch.utils.data.TensorDataset(inputs, labels), batch_sampler=order)
        optimizer, options = torch.optim.SGD(model.parameters(), lr=0.5), {"accumulate": accumulate}
        with wavelet.Wavelet(model, optimizer, loss, update="synchronous", **options) as engine:
            for batch in wavelet.LoaderPosition(loader, epochs=2):
                engine.step(batch)
        found.append(model.weight.detach())
    return found


@pytest.mark.distributed
def test_updates_are_those_of_one_process_that_takes_the_samples_in_random_order():
    model, (inputs, labels) = net(), samples()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for epoch in range(2):
        for numbers in torch.randperm(36, generator=torch.Generator().manual_seed(epoch)).split(12):
            optimizer.zero_grad()
            loss(model, (inputs[numbers], labels[numbers])).backward()
            optimizer.step()
    for weight in itertools.chain(*run(train, 2)):
        torch.testing.assert_close(weight, model.weight.detach())


def test_what_makes_no_sense_is_refused(monkeypatch):
    with pytest.raises(ValueError, match=r"costs\[1\] is 0.0: give a number above 0"):
        wavelet.BalancedBatches([1, 0], 1)
    with pytest.raises(ValueError, match="batch_size=0 makes no sense"):
        wavelet.BalancedBatches([1, 2], 0)
    with pytest.raises(ValueError, match="there are 2 samples for 3 batches of an update"):
        passes(monkeypatch, 3, [1, 2], 1)
