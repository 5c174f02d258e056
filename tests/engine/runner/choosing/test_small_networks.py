"""With the real thresholds, the image kernels go by the convolutions, and not by whether a batch splits."""

import copy
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.optimizations.kernels.convolutional.networks import WITH_KERNELS
from tests.support.texts import assert_close, gradients
from wavelet.devices.products import selection
from wavelet.optimizations.kernels.channels_last import ChannelsLast

LARGE, SMALL = 32, 4
"""Batch sizes at which the second convolution has 300 and 38 MFLOP."""


@pytest.fixture(autouse=True)
def _large():
    """Takes the place of the folder's fixture, which would lift the thresholds."""


@pytest.fixture(autouse=True)
def _only_image_kernels(monkeypatch):
    """On some processors the wide head would get the fast product."""
    monkeypatch.setattr(selection, "has_faster_kernel", lambda: False)


def network(norm=nn.Identity):
    """Its wide head keeps it from counting as tiny."""
    torch.manual_seed(0)
    features = nn.Conv2d(1, 32, 3, padding=1), nn.Tanh(), nn.Conv2d(32, 64, 3, padding=1), nn.Tanh(), nn.Flatten()
    return nn.Sequential(*features, nn.Linear(64 * 16 * 16, 256), norm(256), nn.Linear(256, 10))


def batch_of(size, *, has_labels=True):
    return torch.randn(size, 1, 16, 16), torch.arange(size) % 10 if has_labels else torch.full((size,), -100)


def loss(model, batch):
    images, labels = batch
    if (labels < 0).all():
        return model[-1].weight.square().sum()
    return F.cross_entropy(model(images), labels)


def train(model, batches, loss=loss, **options):
    """Compare each gradient with the plain loop's, and return the schedules."""
    plain, schedules = copy.deepcopy(model), []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for batch in batches:
            engine.backward(batch)
            loss(plain, batch).backward()
            assert_close(gradients(model), gradients(plain))
            schedules.append(engine.schedule)
    return schedules


def have_kernels(schedules):
    return [schedule.rewritten == WITH_KERNELS for schedule in schedules]


def test_a_batch_that_is_too_small_to_split_gets_them_and_their_audit():
    schedules = train(network(), [batch_of(LARGE)] * 2)
    assert have_kernels(schedules) == [True, True]
    assert "too small to gain from microbatches" in schedules[-1].reason
    assert schedules[-1].audit.batch == 0


@pytest.mark.parametrize(("size", "rewritten"), [(SMALL, ()), (LARGE, (*WITH_KERNELS, "fast dropout"))])
def test_the_fast_dropout_joins_a_forward_that_is_intercepted_anyway(size, rewritten):
    model = network()
    model.insert(5, nn.Dropout(0.5))
    with wavelet.Wavelet(model, None, loss) as engine:
        engine.backward(batch_of(size))
    assert engine.schedule.rewritten == rewritten


def test_a_network_with_few_parameters_is_not_too_tiny_for_them():
    model = nn.Sequential(*network()[:4], nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))
    assert have_kernels(train(model, [batch_of(LARGE), batch_of(SMALL)])) == [True, False]


@pytest.mark.parametrize(("size", "is_intercepted"), [(SMALL, False), (LARGE, True)])
def test_a_forward_with_less_work_than_one_large_convolution_is_not_intercepted(size, is_intercepted):
    with mock.patch.object(ChannelsLast, "call", autospec=True, side_effect=ChannelsLast.call) as call:
        train(network(), [batch_of(size)])
    assert call.called == is_intercepted


@pytest.mark.parametrize(("threads", "are_faster"), [(2, True), (8, True), (32, False)])
def test_a_convolution_must_pay_for_the_host_on_all_threads(threads, are_faster):
    torch.set_num_threads(threads)
    assert have_kernels(train(network(nn.BatchNorm1d), [batch_of(LARGE)])) == [are_faster]


def test_a_batch_that_needs_no_convolution_does_not_end_them():
    batches = [batch_of(LARGE), batch_of(LARGE, has_labels=False), batch_of(LARGE)]
    assert have_kernels(train(network(nn.BatchNorm1d), batches)) == [True, False, True]


def test_they_begin_later_if_the_first_batch_needs_none():
    batches = [batch_of(LARGE, has_labels=False), *[batch_of(LARGE)] * 5]
    assert have_kernels(train(network(nn.BatchNorm1d), batches)) == [False] * 4 + [True] * 2


@pytest.mark.parametrize("norm", [nn.BatchNorm2d, nn.Identity])
def test_they_begin_once_the_loss_resizes_the_images_to_a_size_that_gains(norm):
    def in_stages(model, batch):
        images, sides = batch
        return model(F.interpolate(images, size=int(sides[0]))).square().mean()

    model = nn.Sequential(*network()[:2], norm(32), *network()[2:4], nn.Conv2d(64, 256, 5, 8, 2))
    batches = [(torch.randn(LARGE, 1, 16, 16), torch.full((LARGE,), side)) for side in (2, 2, 16, 16, 16, 16)]
    assert have_kernels(train(model, batches, in_stages)) == [False] * 4 + [True] * 2


def test_a_normalization_between_light_convolutions_does_not_begin_them():
    """The normalization's input would be large enough for a dense convolution, but the next one is depthwise."""
    torch.manual_seed(0)
    light = nn.Conv2d(1, 64, 1), nn.BatchNorm2d(64), nn.Tanh(), nn.Conv2d(64, 64, 3, padding=1, groups=64)
    model = nn.Sequential(*light, *network()[4:])
    assert train(model, [batch_of(LARGE)])[0].rewritten == ()
