"""A collective that the loss calls only now and then runs once on every rank, with the whole batch's value."""

import pytest
import torch
import torch.distributed as dist

import wavelet
from tests.exchange.ranks import run
from tests.support.texts import Text, assert_close, gradients, next_token, path_of, schedule_as_large, texts

pytestmark = pytest.mark.distributed
STEPS, PERIOD = 6, 3


def batch_at(step, rank):
    return texts(2 * step + rank)


def train(rank, size):
    def loss(model, batch):
        value = next_token(model, batch)
        total = value.detach().clone()
        if step % PERIOD == PERIOD - 1:
            dist.all_reduce(total)
        return {"loss": value, "total": total}

    schedule_as_large()
    model, results = Text(depth=1), []
    with wavelet.Wavelet(model, None, loss) as engine:
        for step in range(STEPS):
            total = engine.backward(batch_at(step, rank)).outputs["total"]
            results.append((float(total), gradients(model), path_of(engine.schedule)))
    ranks = torch.tensor([rank + 1.0])
    dist.all_reduce(ranks)  # a collective that one rank has called too often would meet this one
    assert ranks.item() == 3
    return results


def test_a_metric_that_is_reduced_every_third_step():
    found = run(train, 2)
    model = Text(depth=1)
    for step in range(STEPS):
        losses = [next_token(model, batch_at(step, rank)) for rank in range(2)]
        (sum(losses) / 2).backward()
        wanted = gradients(model)
        for rank, results in enumerate(found):
            total, gradient, path = results[step]
            assert_close(gradient, wanted)
            is_reduced = step % PERIOD == PERIOD - 1
            assert total == pytest.approx((sum(losses) if is_reduced else losses[rank]).item(), rel=1e-5)
            assert path == "whole skipping"
