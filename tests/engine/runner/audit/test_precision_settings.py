"""Checks, audits and self-tests follow torch's precision settings, where the processor makes use of them."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.optimizations.skipping.test_row_counts import Tagger, batch_of
from tests.support.processors import WITH_AMX, WITH_BF16_VECTORS, imitate, lowered_precision, rounding_as_amx
from tests.support.texts import assert_close, assert_plain
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.safety.checks.rounding import OtherRounding
from wavelet.safety.checks.sandbox import Sandbox

pytestmark = [
    pytest.mark.usefixtures("large_models"),
    pytest.mark.skipif(not hasattr(torch.backends, "fp32_precision"), reason="needs the settings of torch 2.9"),
]


@pytest.fixture(autouse=True)
def _on_amx(monkeypatch):
    imitate(monkeypatch, **WITH_AMX)
    with rounding_as_amx():
        yield


@pytest.mark.parametrize(
    ("options", "path"), [({"microbatches": 1, "skip": True}, "whole skipping"), ({}, "split skipping")]
)
def test_rounded_products_cost_no_optimization(options, path):
    def loss(model, batch):
        """Skipping gives the head only the first tokens, which are too few for torch to round."""
        return F.cross_entropy(model(batch["ids"])[:, 0], batch["ids"][:, 0] % 2)

    model = Tagger(classes=2)
    with lowered_precision("matmul"), wavelet.Wavelet(model, None, loss, audit=1, **options) as engine:
        for seed in range(3):
            assert_plain(engine, model, loss, batch_of(seed), 2e-2, path=path)
            assert engine.schedule.audit.error > 5e-4  # which is ten times the tolerance of float32


def test_a_loss_that_reads_the_padding_is_still_found():
    def loss(model, batch):
        return F.cross_entropy(model(batch["ids"]).mean(1), batch["ids"][:, 0])

    model = Tagger()
    with lowered_precision("matmul"), wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, loss, batch_of(0), path="whole")


@pytest.mark.parametrize("lowered", ["matmul", "conv", "rnn", None])
@pytest.mark.parametrize("family", ["matmul", "conv", "rnn"])
@pytest.mark.parametrize("units", [WITH_AMX, WITH_BF16_VECTORS], ids=["AMX", "vectors"])
def test_a_setting_widens_the_tolerance_only_where_it_rounds(units, family, lowered, monkeypatch):
    imitate(monkeypatch, **units)
    layer = {"matmul": nn.Linear(8, 8), "conv": nn.Conv1d(8, 8, 1), "rnn": nn.LSTM(8, 8)}[family]
    inputs = torch.randn(8, 8, 8)
    with lowered_precision(lowered) if lowered else nullcontext(), Sandbox(layer) as sandbox:
        loss = layer(inputs)[0].sum()
    assert sandbox.rounds(loss, ()) == (family == lowered and units is WITH_AMX)


def test_the_measured_rounding_is_that_of_bfloat16():
    left, right = torch.randn(2, 64, 64)
    with lowered_precision("matmul"):
        undisturbed = left @ right
        with OtherRounding(1):
            disturbed = left @ right
    assert 1e-3 < (disturbed - undisturbed).norm() / undisturbed.norm() < 1e-2


@pytest.mark.parametrize("family", ["matmul", "conv"])
def test_the_image_kernels_pass_their_self_tests(family):
    images, weight = torch.randn(2, 32, 8, 8).contiguous(memory_format=torch.channels_last), torch.randn(32, 32, 3, 3)
    with lowered_precision(family):
        found = ImageKernels().winograd.convolve(images, weight, None, 1)
    assert_close([found], [F.conv2d(images, weight, padding=1)])


@pytest.mark.filterwarnings("error")
def test_an_asynchronous_rule_does_not_take_rounding_for_a_loss_that_mixes_samples():
    def loss(model, batch):
        return F.mse_loss(model(batch[0]), batch[1])

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32))  # only the whole batch's products round
    batch = torch.randn(2, 8, 32).unbind()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        lowered_precision("matmul"),
        wavelet.Wavelet(model, optimizer, loss, update="predicted", divide=True) as engine,
    ):
        step = engine.step(batch)
        assert step.loss > 0
