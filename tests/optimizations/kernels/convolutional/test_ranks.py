"""Under DDP the kernels leave each rank the gradient and the running statistics that it has without them."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import wavelet
from tests.exchange.ranks import run, run_all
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


class Units(nn.Module):
    """An activation and a residual follow a normalization of another unit, whose weights are freed by then."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Sequential(nn.Conv2d(3, 32, 3, padding=1), nn.BatchNorm2d(32))
        self.second = nn.Sequential(nn.ReLU(), nn.Conv2d(32, 32, 3, padding=1), nn.BatchNorm2d(32), nn.SiLU())
        self.norm, self.third = nn.BatchNorm2d(32), nn.Sequential(nn.ReLU(), nn.Conv2d(32, 4, 1))
        self.is_hooked = False

    def forward(self, pixel_values, labels):
        normalized = self.norm(self.second(self.first(pixel_values)))
        if self.is_hooked:
            activated = normalized.relu()
            normalized.register_hook(lambda gradient: 2 * gradient)
            normalized = activated
        return {"loss": F.cross_entropy(self.third(normalized).mean((2, 3)), labels)}


def adversarial(model, batch):
    """In some batches it trains on images that their own gradient has changed. FSDP2 has no second derivatives."""
    if not model.is_perturbed:
        return classify(model, batch)
    pixels = batch["pixel_values"].clone().requires_grad_()
    (slopes,) = torch.autograd.grad(classify(model, {**batch, "pixel_values": pixels}), pixels)
    return classify(model, {**batch, "pixel_values": pixels.detach() + 10 * slopes})


def train_sharded(rank, size, hooked_from, perturbed=()):
    """Return for each batch whether it has had the fast convolutions."""
    schedule_as_large()
    model, plain, have_kernels = Units(), Units(), []
    for network in (model, plain):
        for unit in (network.first, network.second, network.third, network):
            fully_shard(unit)
    with wavelet.Wavelet(model, None, adversarial) as engine:
        for step in range(5):
            model.is_hooked = plain.is_hooked = rank == 1 and step >= hooked_from
            model.is_perturbed = plain.is_perturbed = step in perturbed
            batch = images(size * step + rank)
            engine.backward(batch)
            adversarial(plain, batch).backward()
            found, wanted = ([weight.grad.full_tensor() for weight in side.parameters()] for side in (model, plain))
            assert_close(found, wanted)
            torch.testing.assert_close(list(model.buffers()), list(plain.buffers()))
            model.zero_grad()
            plain.zero_grad()
            have_kernels.append("fast convolutions" in engine.schedule.rewritten)
    return have_kernels


def test_under_fsdp_they_run_and_all_ranks_repeat_a_batch_in_which_they_fail_on_one():
    never, later, at_once = run_all(train_sharded, 2, [(5,), (2,), (0,)])
    assert never == ([True] * 5,) * 2
    assert later == ([True, True, False, True, True], [True, True, False, False, False])
    assert at_once == ([True] * 5, [False] * 5)


def test_under_fsdp_the_loss_may_begin_to_take_a_gradient_at_any_batch():
    assert run(train_sharded, 2, 5, (2, 4)) == [[True, True, False, False, False]] * 2
