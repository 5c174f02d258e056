"""On AVX-512 BF16, images get channels-last in bfloat16 too, and are as accurate as the plain loop's."""

import copy
import itertools
import re
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.processors import WITH_BF16_VECTORS, imitate
from wavelet.devices.convolutional import calls
from wavelet.tape.images.safe_operators import OPERATORS

from .networks import LAYOUTS, Network, pixels, score
from .operator_calls import CALLS, SHAPES, Operands, given, name_of
from .test_operators import Runs, outcome

ROUNDING = torch.finfo(torch.bfloat16).eps
LONG_SUMS = 2, 32, 48, 48
"""A kernel that added in bfloat16 would lose the later terms of these images."""


@pytest.fixture(autouse=True)
def _units(monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS)


def assert_as_accurate(found, plain, exact, case=""):
    """Our tensors have the plain loop's form, and are about as close as its own to those from float64."""
    for ours, torchs, wanted in zip(found, plain, exact, strict=True):
        assert (ours is None) == (torchs is None), case
        if ours is not None:
            assert (ours.dtype, ours.squeeze().stride()) == (torchs.dtype, torchs.squeeze().stride()), case
            error, plain_error = (torch.dist(tensor.double(), wanted.double()) for tensor in (ours, torchs))
            assert error <= 3 * plain_error + 2 * ROUNDING * wanted.double().norm(), case


def trained(model, images, *, is_cast=False):
    images = images.clone().requires_grad_()
    with torch.autocast("cpu", enabled=is_cast):
        output = model(images)
    score(output.float()).backward()
    return [output, images.grad, *(weight.grad for weight in model.parameters()), *model.buffers()]


def kernels_of(model, images, *, is_cast=True):
    """Compare one step under autocast, or else with bfloat16 weights. Return the counts of the kernels."""
    dtype = torch.float32 if is_cast else torch.bfloat16
    exact = trained(copy.deepcopy(model).double(), images.double())
    plain = trained(copy.deepcopy(model).to(dtype), images.to(dtype), is_cast=is_cast)
    optimized = wavelet.optimize(copy.deepcopy(model).to(dtype), audit=1)
    assert_as_accurate(trained(optimized, images.to(dtype), is_cast=is_cast), plain, exact)
    return wavelet.savings(optimized).kernels


@pytest.mark.parametrize("is_cast", [True, False], ids=["autocast", "weights"])
@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_a_network_keeps_the_layout_between_its_convolutions(is_cast, is_checkpointed):
    def in_checkpoint(model, maps):
        return checkpoint(lambda inner: model.activation(model.norm(inner)), maps, use_reentrant=False)

    model = Network(nn.SiLU, between=in_checkpoint if is_checkpointed else None)
    model.relu, model.pool = nn.Tanh(), nn.AvgPool2d(2)  # rounding would flip a ReLU or a maximum
    assert kernels_of(model, pixels(), is_cast=is_cast) == {"channels-last": 3}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    ("layer", "is_widened"),
    [
        (partial(nn.Conv2d, 32, 32, 5, padding=2, groups=32), True),
        (partial(nn.Conv2d, 32, 32, 3, stride=2, groups=32), True),
        (partial(nn.Conv2d, 32, 32, 3, groups=32), False),
        (partial(nn.Conv2d, 128, 128, 3, padding=1), True),
        (partial(nn.Conv2d, 64, 128, 3, padding=1), False),
    ],
    ids=["5 x 5 depthwise", "strided depthwise", "3 x 3 depthwise", "wide", "narrow"],
)
def test_a_convolution_gets_a_kernel_where_that_is_faster(layer, is_widened, layout):
    torch.manual_seed(0)
    model = layer()
    assert kernels_of(model, pixels(layout=layout, channels=model.in_channels))["fast convolutions"] == is_widened


@pytest.mark.parametrize(
    ("layer", "width"),
    [
        (partial(nn.Conv2d, 24, 48, 2, padding=1, dilation=2), 40),
        (partial(nn.Conv2d, 24, 24, 3, padding=1, dilation=2, groups=24), 40),
        (partial(nn.Conv2d, 24, 48, 7, stride=2, padding=3, groups=24), 1),
        (partial(nn.ConvTranspose2d, 24, 32, 3, stride=4, padding=1), 1),
    ],
    ids=["dilated", "dilated depthwise", "one column", "transposed"],
)
def test_a_convolution_that_torch_gets_wrong_in_channels_last_keeps_the_usual_layout(layer, width):
    model = wavelet.optimize(layer())
    with torch.autocast("cpu"):
        model(torch.randn(2, 24, 31, width))
    savings = wavelet.savings(model)
    assert (savings.forwards, savings.kernels) == (1, {})


def test_layers_outside_the_autocast_get_the_float32_kernels():
    def in_float32(model, maps):
        with torch.autocast("cpu", enabled=False):
            return model.activation(model.norm(maps.to(model.norm.weight.dtype)))

    model = Network(nn.SiLU, between=in_float32)
    model.relu, model.pool = nn.Tanh(), nn.AvgPool2d(2)
    assert kernels_of(model, pixels()) == {"channels-last": 3, "fast normalization": 1, "fused activations": 1}


def test_a_mix_of_dtypes_gets_torchs_error():
    with pytest.raises(RuntimeError) as plain:
        Network()(pixels().bfloat16())
    with pytest.raises(RuntimeError, match=re.escape(str(plain.value))):
        wavelet.optimize(Network())(pixels().bfloat16())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=["autocast", "weights"])
@pytest.mark.parametrize("func", sorted(OPERATORS, key=name_of), ids=name_of)
def test_a_safe_operator_is_as_accurate_as_in_the_plain_loop(func, dtype, monkeypatch):
    def results(model, call, shape, frozen, dtype):
        forward = torch.autocast("cpu", enabled=dtype == torch.float32)(partial(model))
        result, is_hidden, _, gradients = outcome(
            forward, func, call, Operands(shape, frozen, False, dtype), lambda result, _: result
        )
        return [result, *gradients], is_hidden

    monkeypatch.setattr(calls, "MIN_CONVERTED_CHANNELS", 1)
    optimized, has_stayed_hidden = wavelet.optimize(Runs(), fast_dropout=False), False
    for case in itertools.product(CALLS.get(func.__name__, [given()]), (*SHAPES, LONG_SUMS), (None, "images")):
        try:
            plain, _ = results(Runs(), *case, dtype)
        except RuntimeError:  # the plain loop rejects the call
            continue
        found, is_hidden = results(optimized, *case, dtype)
        assert_as_accurate(found, plain, results(Runs(), *case, torch.float64)[0], str(case))
        has_stayed_hidden |= is_hidden
    assert has_stayed_hidden
