"""An audit judges each kernel by its own results, so that switched ReLUs neither convict nor excuse it."""

import math

import pytest
import torch
from torch.utils._pytree import tree_map_only

import wavelet
from wavelet.decisions.refusal import Feature
from wavelet.devices.convolutional.algorithms import Pointwise
from wavelet.devices.convolutional.native import image_kernels
from wavelet.devices.convolutional.normalization import NativeNormalization
from wavelet.devices.convolutional.sliding_windows import NativeWindows
from wavelet.devices.convolutional.winograd import NativeWinograd
from wavelet.devices.products import selection
from wavelet.optimizations.kernels.own_results import OwnResults
from wavelet.optimizations.ledger import Ledger

from .convolutional.networks import WITH_KERNELS, Network, classify, images

pytestmark = pytest.mark.usefixtures("large_models")
FAULTS = {  # each with the result that must be named
    "winograd": (NativeWinograd, "convolve", "result of a convolution"),
    "input gradient": (NativeWinograd, "input_gradient", "gradient of a convolution"),
    "weight gradient": (NativeWinograd, "weight_gradient", "gradient of a convolution"),
    "pointwise": (Pointwise, "gradients", "gradient of a convolution"),
    "normalization": (NativeNormalization, "normalize", "result of a normalization"),
    "its gradient": (NativeNormalization, "gradients", "gradient of a normalization"),
    "relu": (NativeNormalization, "clamp", "result of an activation"),
    "pooling": (NativeWindows, "pool_gradient", "result or gradient of a max pooling"),
}


def plant(fault, monkeypatch):
    """Make a kernel wrong by 0.1%, and return what the audit must say."""

    def wrong(*args, **kwargs):
        results = original(*args, **kwargs)
        return tree_map_only(torch.Tensor, lambda each: each.mul_(1.001) if each.is_floating_point() else each, results)

    assert image_kernels()  # their trial would find it
    owner, method, result = FAULTS[fault]
    original = getattr(owner, method)
    monkeypatch.setattr(owner, method, wrong)
    return f"fast convolutions is off because an audit has found the {result} to differ from the plain loop's by 0.001"


def schedule_of(model, batch):
    with wavelet.Wavelet(model, None, classify) as engine:
        engine.backward(batch)
    return engine.schedule


@pytest.mark.parametrize("fault", FAULTS)
def test_a_wrong_kernel_is_named_and_costs_only_its_feature(fault, monkeypatch):
    reason = plant(fault, monkeypatch)
    schedule = schedule_of(Network(), images())
    assert reason in schedule.reason
    assert schedule.rewritten == ("channels-last",)


@pytest.mark.parametrize("fault", [None, "winograd", "weight gradient"])
def test_in_resnet_50_sound_kernels_pass_and_wrong_ones_fail(fault, monkeypatch):
    """With random weights, other rounding alone moves its gradient by more than a percent."""
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    model = transformers.ResNetForImageClassification(transformers.ResNetConfig())
    reason = plant(fault, monkeypatch) if fault else ""
    schedule = schedule_of(model, {"pixel_values": torch.randn(2, 3, 64, 64), "labels": torch.arange(2)})
    assert reason in schedule.reason
    kernels = (*WITH_KERNELS, "fast products") if selection.uses_tiles() else WITH_KERNELS
    assert schedule.rewritten == (("channels-last",) if fault else kernels), schedule
    assert schedule.audit.error < 1e-4


@pytest.mark.parametrize(("found", "is_wrong"), [(1.0, False), (100.0, True), (math.nan, True)])
def test_float64_decides_where_torch_is_inaccurate(found, is_wrong):
    ledger = Ledger(())
    OwnResults(ledger, Feature.CHANNELS_LAST).compare(
        "sum", [torch.tensor(found)], lambda one: [one + 1e9 - 1e9], torch.ones(())
    )
    assert bool(ledger.wrong_results) == is_wrong
