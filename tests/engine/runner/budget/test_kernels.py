"""A budget holds with the kernels on, from the first audit on. The allocator's own count is the reference."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.networks import WITH_KERNELS
from tests.support.texts import assert_close, gradients
from wavelet.devices import allocator
from wavelet.devices.convolutional.algorithms import DirectSum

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


@pytest.mark.parametrize("mebibytes", [22, 30, 60, 200])
@pytest.mark.parametrize("norm", [nn.BatchNorm2d, group_norm])
def test_they_run_within_any_budget(peak, norm, mebibytes):  # noqa: F811
    schedules = train(network(norm), [batch_of(), batch_of(), batch_of(24)], peak, mebibytes * MIB)
    assert [schedule.rewritten for schedule in schedules] == [WITH_KERNELS] * 3


def test_they_spare_a_recomputation(peak):  # noqa: F811
    (schedule,) = train(network(), [batch_of()], peak, 34 * MIB)
    assert "recomputed" not in schedule.reason
    assert peak() > 34 * MIB  # the plain loop's


@pytest.mark.parametrize("mebibytes", [18, 22, 30])
def test_the_plan_bounds_a_batch_whose_data_make_a_kernel_fall_back(peak, monkeypatch, mebibytes):  # noqa: F811
    model, fallbacks, in_torch = network(nn.Identity, depth=3), [], DirectSum.gradients
    monkeypatch.setattr(DirectSum, "gradients", lambda *arguments: fallbacks.append(None) or in_torch(*arguments))
    with wavelet.Wavelet(model, None, loss, budget=mebibytes * MIB, microbatches=1, fast_convolutions=True) as engine:
        engine.backward(batch_of())
        model.zero_grad()
        spiked = batch_of(has_spikes=True)
        fallbacks.clear()
        allocator.reset_peak()
        engine.backward(spiked)
        assert fallbacks
        assert engine.schedule.rewritten == WITH_KERNELS
        assert peak() <= engine.plan.resting_bytes + engine.plan.peak_step_bytes <= mebibytes * MIB


def test_a_kernel_that_fails_in_a_measurement_leaves_the_microbatches(peak):  # noqa: F811
    def with_extension(model, batch):
        maps = model[:3](batch[0])
        with torch._C.DisableTorchFunction():
            maps = maps.tanh()
        return F.cross_entropy(model[3:](maps), batch[1])

    *_, schedule = train(network(group_norm), [batch_of()] * 2, peak, 22 * MIB, with_extension)
    assert "TanhBackward" in next(entry.cause for entry in schedule.optimizations if entry.name == "channels-last")
    assert schedule.microbatches > 1


def test_microbatches_inside_modules_leave_the_layout_to_torch(peak):  # noqa: F811
    def contrastive(model, batch):
        features = model(batch[0])
        return F.cross_entropy(features @ features.T, torch.arange(len(features)))

    (schedule,) = train(network(group_norm), [batch_of()], peak, 14 * MIB, contrastive)
    assert (schedule.name, schedule.rewritten) == ("inside modules", ())
    assert "channels-last: off, because the budget needs microbatches inside modules" in schedule.explain()


@pytest.mark.parametrize(("count", "mebibytes", "has_kernels"), [(2, 24, False), (4, 40, False), (4, 100, True)])
def test_the_audit_of_a_few_large_images_stays_within_the_budget(peak, count, mebibytes, has_kernels):  # noqa: F811
    batch = torch.randn(count, 3, 96, 96), torch.arange(count) % 2
    (schedule,) = train(network(depth=1), [batch], peak, mebibytes * MIB)
    assert ("fast convolutions" in schedule.rewritten) == has_kernels
    assert ("no room to compare the image kernels" in schedule.reason) != has_kernels


@pytest.mark.parametrize(("mebibytes", "has_kernels"), [(48, False), (64, False), (96, False), (125, True)])
def test_so_does_the_audit_of_a_wide_layer(peak, mebibytes, has_kernels):  # noqa: F811
    torch.manual_seed(0)
    layers = nn.Conv2d(3, 512, 1), nn.BatchNorm2d(512), nn.SiLU(), nn.Conv2d(512, 512, 3, padding=1)
    model = nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 2))
    with wavelet.Wavelet(model, None, loss, budget=mebibytes * MIB) as engine:
        engine.backward((torch.randn(4, 3, 8, 8), torch.arange(4) % 2))
    assert peak() <= mebibytes * MIB
    (entry,) = (entry for entry in engine.schedule.optimizations if entry.name == "channels-last")
    assert entry.is_on == has_kernels
    assert entry.remedy == ("" if has_kernels else "Raise the budget.")
