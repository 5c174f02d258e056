"""Ranks with different numbers of batches step their own schedulers, but must update with the same learning rate."""

import pytest
import torch

import wavelet
from tests.support import models
from wavelet.engine import autotune

from .ranks import run

pytestmark = pytest.mark.distributed

COUNTS = (7, 4, 4)
EPOCHS = 2


def data(rank):
    return torch.randn(COUNTS[rank], 8, 4, generator=torch.Generator().manual_seed(rank), dtype=torch.float64)


def loss(model, batch):
    return (model(batch) - batch.sum(1, keepdim=True)).square().mean()


def make():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1, dtype=torch.float64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def train(rank, size, cases):
    found = []
    for options in cases:
        model, optimizer, scheduler = make()
        with wavelet.Wavelet(model, optimizer, loss, **options) as engine:
            for _ in range(EPOCHS):
                for batch in data(rank):
                    engine.step(batch)
                    scheduler.step()
                engine.flush()
        found.append(models.trained_weights(model))
    return found


def expected():
    """Serially: the mean gradient of the ranks that have a batch, by the mean of their rates."""
    model, optimizer, _ = make()
    num_steps = [0] * len(COUNTS)
    for _ in range(EPOCHS):
        for number in range(max(COUNTS)):
            there = [rank for rank, count in enumerate(COUNTS) if number < count]
            optimizer.zero_grad()
            (sum(loss(model, data(rank)[number]) for rank in there) / len(there)).backward()
            optimizer.param_groups[0]["lr"] = sum(0.1 * 0.9 ** num_steps[rank] for rank in there) / len(there)
            optimizer.step()
            for rank in there:
                num_steps[rank] += 1
    return models.trained_weights(model)


def test_all_ranks_update_with_the_mean_of_the_rates_of_those_with_data():
    rules = ("neighbour", "synchronous", "delayed")
    cases = [{"update": rule, "waves": waves} for rule in rules for waves in (1, 2, 3)]
    first, *others = run(train, len(COUNTS), cases)
    for theirs in others:
        for case, mine, right in zip(cases, first, theirs, strict=True):
            assert all(map(torch.equal, mine, right, strict=True)), case
    for ours, right in zip(first[0], expected(), strict=True):
        torch.testing.assert_close(ours, right, rtol=1e-12, atol=0)


def choose(rank, size):
    """`waves="auto"` measures with the first batch, which rank 1 never has."""
    autotune.compare.__defaults__ = (0.02, *autotune.compare.__defaults__[1:])  # quickly
    model, optimizer, _ = make()
    with wavelet.Wavelet(model, optimizer, loss, waves="auto") as engine:
        for batch in data(0) if rank == 0 else ():
            engine.step(batch)
    return engine.waves, models.trained_weights(model)


def test_a_rank_without_batches_helps_one_that_chooses_its_number_of_waves():
    (waves, mine), (others, theirs) = run(choose, 2)
    assert waves == others > 0
    assert all(map(torch.equal, mine, theirs, strict=True))


def changing(rank, size, case):
    """The rate is a tensor, or of a group that was added later; rank 1 has fewer batches, and halves it less often."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 1))
    later, first = model
    later.requires_grad_(case == "tensor")
    optimizer = torch.optim.SGD(first.parameters(), lr=torch.tensor(0.1) if case == "tensor" else 0.1)
    if case == "tensor":
        optimizer.add_param_group({"params": [*later.parameters()]})
    with wavelet.Wavelet(model, optimizer, lambda model, x: model(x).square().mean()) as engine:
        for number in range((7, 4)[rank]):
            if number == 1 and case == "added":
                later.requires_grad_(True)
                optimizer.add_param_group({"params": [*later.parameters()], "lr": 0.1})
            engine.step(torch.randn(8, 4))
            for group in optimizer.param_groups:
                group["lr"] = group["lr"] * 0.5
    return models.trained_weights(model)


@pytest.mark.parametrize("case", ["tensor", "added"])
def test_rates_in_tensors_and_in_groups_that_were_added(case):
    models.assert_same(*run(changing, 2, case))
