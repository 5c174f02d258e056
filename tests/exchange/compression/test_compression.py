"""Compressed all-reduces match torch's communication hooks, and feed rounding errors back."""

import pytest
import torch
import torch.distributed as dist
from torch import nn

import wavelet
from tests.exchange.ranks import run
from tests.exchange.training import sgd, wide
from tests.support import models
from wavelet.exchange import AllReduce


def ddp(rank, size, hook):
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    model = wide()
    wrapped = nn.parallel.DistributedDataParallel(model)
    torchs = getattr(default_hooks, f"{hook}_compress_hook")

    def compress(state, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        return torchs(state, bucket)  # under its own name DDP takes it with NCCL only

    wrapped.register_comm_hook(None, compress)
    optimizer = sgd(model.parameters())
    after = []
    for batch in models.batches(14, seed=rank):
        optimizer.zero_grad()
        models.loss(wrapped, batch).backward()
        optimizer.step()
        after.append(models.trained_weights(model))
    return after


def compressed(rank, size, compress):
    model = wide()
    after = []
    engine = wavelet.Wavelet(
        model, sgd(model.parameters()), models.loss, waves=1, exchange=AllReduce(compress=compress)
    )
    with engine:
        for batch in models.batches(14, seed=rank):
            engine.step(batch)
            engine.drain()
            after.append(models.trained_weights(model))
    return after


@pytest.mark.ci_cases("bf16")
@pytest.mark.distributed
@pytest.mark.parametrize("compress", ["bf16", "fp16"])
def test_the_first_compressed_exchange_is_that_of_torchs_hook_and_later_ones_differ_by_the_error_fed_back(compress):
    ours, theirs = run(compressed, 2, compress), run(ddp, 2, compress)
    models.assert_same(ours[0][-1], ours[1][-1])
    models.assert_same(ours[0][0], theirs[0][0])
    assert any(not torch.equal(a, b) for a, b in zip(ours[0][-1], theirs[0][-1], strict=True))
    exact = run(compressed, 2, None)[0][-1]

    def distance(weights):
        return sum((a - b).norm().item() for a, b in zip(weights, exact, strict=True))

    assert distance(ours[0][-1]) < distance(theirs[0][-1])


def unfreeze(rank, size, compress):
    """A layer that comes and goes makes other buckets, while those of the batch before are still on their way."""
    model = wide()
    with wavelet.Wavelet(model, sgd(model.parameters()), models.loss, exchange=AllReduce(compress=compress)) as engine:
        for number, batch in enumerate(models.batches(24, seed=rank)):
            model[0].requires_grad_(number // 3 % 2 == 1)
            engine.step(batch)
    return models.trained_weights(model)


@pytest.mark.distributed
def test_layers_that_come_and_go():
    models.assert_same(*run(unfreeze, 2, "bf16"))
