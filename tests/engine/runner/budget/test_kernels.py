"""A budget holds with the kernels on, from the first audit on. The allocator's own count is the reference."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import assert_close, gradients

from .test_choices import MIB, peak  # noqa: F401

SIZE = 16


@pytest.fixture(autouse=True)
def _large():
    """Takes the place of the folder's fixture, which would lift the thresholds."""


def network(norm=nn.BatchNorm2d, depth=6):
    torch.manual_seed(0)
    blocks = (nn.Sequential(nn.Conv2d(32, 32, 3, padding=1), norm(32), nn.SiLU()) for _ in range(depth))
    return nn.Sequential(nn.Conv2d(3, 32, 1), *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 2))


def group_norm(channels):
    return nn.GroupNorm(4, channels)


def batch_of(side=32, *, has_spikes=False):
    """Winograd's algorithm leaves pixels that differ so much in size to torch."""
    images = torch.randn(SIZE, 3, side, side)
    if has_spikes:
        images[:, :, ::9, ::9] *= 1e5
    return images, torch.arange(SIZE) % 2


def loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def train(model, batches, peak, budget, loss=loss):  # noqa: F811
    """Compare the memory with the budget and each gradient with the plain loop's. Return the schedules."""
    plain, schedules, found = copy.deepcopy(model), [], []
    with wavelet.Wavelet(model, None, loss, budget=budget) as engine:
        for batch in batches:
            engine.backward(batch)
            found.append(gradients(model))
            schedules.append(engine.schedule)
    assert peak() <= budget
    for batch, gradient in zip(batches, found, strict=True):
        loss(plain, batch).backward()
        assert_close(gradient, gradients(plain), 1e-4)
    return schedules


@pytest.mark.parametrize(("mebibytes", "is_ample"), [(22, False), (30, False), (60, False), (200, True)])
@pytest.mark.parametrize("norm", [nn.BatchNorm2d, group_norm])
def test_they_run_only_within_an_ample_budget(peak, norm, mebibytes, is_ample):  # noqa: F811
    schedules = train(network(norm), [batch_of(), batch_of(has_spikes=True)], peak, mebibytes * MIB)
    assert ["channels-last" in schedule.rewritten for schedule in schedules] == [is_ample] * 2


def test_microbatches_inside_modules_leave_the_layout_to_torch(peak):  # noqa: F811
    def contrastive(model, batch):
        features = model(batch[0])
        return F.cross_entropy(features @ features.T, torch.arange(len(features)))

    (schedule,) = train(network(group_norm), [batch_of()], peak, 14 * MIB, contrastive)
    assert (schedule.name, schedule.rewritten) == ("inside modules", ())
