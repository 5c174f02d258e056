"""Microbatches on several ranks, against one process on the joined batches."""

import pytest
import torch
from torch import nn

import wavelet

from ..exchange.ranks import run
from ..models import assert_same, trained_weights
from .test_executor import failing
from .texts import Text, assert_close, next_token, texts

pytestmark = pytest.mark.distributed
STEPS = 4


def batch_of(rank, step):
    return texts(10 * step + rank, 8 + 3 * rank)


def train(rank, size, how):
    torch.set_num_threads(2)
    model, engines, loss, options = Text(), [], next_token, {"microbatches": 2 + rank}
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    if how in ("forward", "backward"):
        loss, options = failing(engines, how, 5 if rank else -1, MemoryError()), {"budget": "1GiB"}
    if how == "strategy":
        options["exchange"] = wavelet.exchange.LocalSGD(period=1)
    if how == "ddp":
        model, options = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True), {}
    with wavelet.Wavelet(model, optimizer, loss, **options) as engine:
        engines.append(engine)
        for step in range(STEPS):
            if how in ("own loop", "strategy", "ddp"):
                for sync in (False, True):
                    engine.backward(batch_of(rank, step), scale=0.5, sync=sync)
                optimizer.step()
                optimizer.zero_grad()
            else:
                engine.step(batch_of(rank, step))
    assert engine.schedule.trimmed or how == "ddp"
    return trained_weights(model)


@pytest.mark.parametrize(
    ("how", "size"),
    [("step", 2), ("step", 4), ("own loop", 2), ("strategy", 2), ("ddp", 2), ("forward", 2), ("backward", 2)],
)
def test_ranks_train_as_one_process(how, size):
    """``forward`` and ``backward`` say where an allocation fails on one rank."""
    plain = Text()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.3)
    for step in range(STEPS):
        batches = [batch_of(rank, step) for rank in range(size)]
        weights = [1 if how in ("own loop", "strategy", "ddp") else len(each["ids"]) for each in batches]
        (
            sum(weight * next_token(plain, each) for weight, each in zip(weights, batches, strict=True)) / sum(weights)
        ).backward()
        optimizer.step()
        optimizer.zero_grad()
    first, *others = run(train, size, how)
    assert_close(first, trained_weights(plain), 1e-6)
    for each in others:
        assert_same(each, first)
