"""Under DDP the kernels leave each rank the gradient and the running statistics that it has without them."""

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.exchange.ranks import run
from tests.support.texts import assert_close, gradients, schedule_as_large

from .networks import WITH_KERNELS, Network, classify, images

pytestmark = pytest.mark.distributed


def with_a_collective(model, batch):
    loss = classify(model, batch)
    total = loss.detach().clone()
    dist.all_reduce(total)
    return loss / total


def with_a_second_call(model, batch):
    model(**batch)
    return classify(model, batch)


def train(rank, size, cases):
    schedule_as_large()
    for loss, ranks_with_hooks, ranks_with_kernels in cases:
        model, plain = DistributedDataParallel(Network()), DistributedDataParallel(Network())
        if rank in ranks_with_hooks:
            model.module.norm.weight.register_hook(lambda *_: None)
        with wavelet.Wavelet(model, None, loss) as engine:
            for step in range(3):
                batch = images(size * step + rank)
                engine.backward(batch)
                loss(plain, batch).backward()
                assert_close(gradients(model), gradients(plain))
                torch.testing.assert_close(model.state_dict(), plain.state_dict())
                assert engine.schedule.rewritten == WITH_KERNELS * (rank in ranks_with_kernels), engine.schedule
        assert ("fast convolutions is off because" in engine.schedule.reason) == (not ranks_with_kernels)


def test_they_run_on_all_ranks_or_on_some_unless_the_loss_communicates():
    run(train, 2, [(classify, (), (0, 1)), (classify, (0,), (1,)), (with_a_collective, (), ())])


def test_a_second_call_gets_its_broadcast():
    run(train, 2, [(with_a_second_call, (), ())])
