"""The check and the kernels' self-tests follow torch's precision settings, where the processor makes use of them."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.processors import WITH_AMX, WITH_BF16_VECTORS, imitate, lowered_precision, rounding_as_amx
from tests.support.texts import assert_close
from wavelet.devices.convolutional.native import ImageKernels

from .engines import splitting


@pytest.fixture(autouse=True)
def _on_amx(monkeypatch):
    imitate(monkeypatch, **WITH_AMX)
    with rounding_as_amx():
        yield


def regression():
    """Only the products of four samples or more are large enough to be rounded."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(40, 32), nn.Tanh(), nn.Linear(32, 40)), torch.randn(2, 8, 40).unbind()


def squared_error(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


def test_rounded_products_do_not_look_like_a_coupling():
    model, batch = regression()
    with lowered_precision("matmul"), splitting(model, squared_error) as engine:
        engine.backward(batch)
    assert engine.schedule.microbatches > 1


def test_a_setting_that_does_not_round_hides_no_weak_coupling(monkeypatch):
    def loss(model, batch):
        return squared_error(model, batch) + 0.01 * model(batch[0]).mean(0).square().mean().sqrt()

    imitate(monkeypatch, **WITH_BF16_VECTORS)
    model, batch = regression()
    with lowered_precision("conv"), splitting(model, loss) as engine:
        engine.backward(batch)
    assert "couples its samples" in engine.schedule.reason


@pytest.mark.filterwarnings("error")
def test_an_asynchronous_rule_does_not_take_rounding_for_a_coupling():
    model, batch = regression()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        lowered_precision("matmul"),
        wavelet.Wavelet(model, optimizer, squared_error, update="predicted", divide=True) as engine,
    ):
        assert engine.step(batch).loss > 0


@pytest.mark.parametrize("family", ["matmul", "conv"])
def test_the_image_kernels_pass_their_self_tests(family):
    images, weight = torch.randn(2, 32, 8, 8).contiguous(memory_format=torch.channels_last), torch.randn(32, 32, 3, 3)
    with lowered_precision(family):
        found = ImageKernels().winograd.convolve(images, weight, None, 1)
    assert_close([found], [F.conv2d(images, weight, padding=1)])
