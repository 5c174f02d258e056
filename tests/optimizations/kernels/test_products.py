"""Linear layers get the fast product, and all other calls get torch's."""

from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.processors import WITHOUT_BF16, imitate
from tests.support.texts import WORDS, Text, assert_plain, classify, logits, pooled, texts
from tests.support.torch_versions import IS_OLDEST
from wavelet.decisions.refusal import Feature
from wavelet.devices.products import function, native
from wavelet.optimizations.kernels import products
from wavelet.optimizations.ledger import Ledger
from wavelet.optimizations.skipping import heads


@pytest.fixture(autouse=True)
def on_any_processor_and_size(monkeypatch):
    if native.native_product() is None:
        pytest.skip("the kernel cannot be built here")
    monkeypatch.setattr(native, "is_faster_than_torch", lambda: True)
    monkeypatch.setattr(products, "MIN_FEATURES", 1)
    monkeypatch.setattr(products, "MIN_TOKENS", 2)
    monkeypatch.setattr(products, "MIN_TRAINED_WORK", 0)
    monkeypatch.setattr(function, "MIN_SUMMED_TOKENS", 0)


def mostly_frozen(**options):
    model = Text(**options).requires_grad_(False)
    model.positions.requires_grad_()
    model.layers[0].out.requires_grad_()
    return model


@pytest.mark.parametrize(
    ("options", "path"),
    [
        ({}, "split skipping"),
        ({"skip": False}, "split trimmed"),
        ({"microbatches": 1, "fast_products": True}, "whole"),
        ({"budget": "2MiB"}, "split skipping"),
    ],
)
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_it_gives_the_plain_gradient_in_each_schedule(options, path, reentrant):
    model = mostly_frozen(reentrant=reentrant)
    with wavelet.Wavelet(model, None, classify, **options) as engine:
        assert_plain(engine, model, classify, texts(), path=path)
    assert "fast products" in engine.schedule.rewritten
    if not options and reentrant is None and not IS_OLDEST:
        assert engine.schedule.waves == 2


def test_a_frozen_head_in_chunks_uses_it_for_its_gradient_too(monkeypatch):
    def loss(model, batch):
        return F.cross_entropy(logits(model, batch).flatten(0, 1), batch["labels"].flatten())

    def multiply(kernel, left, right, bias=None, **options):
        shapes.add(right.shape)
        return original(kernel, left, right, bias, **options)

    model, shapes, original = mostly_frozen(), set(), native.NativeProduct.multiply
    monkeypatch.setattr(heads, "MIN_CLASSES", 1)
    monkeypatch.setattr(heads, "CHUNK", 8)
    monkeypatch.setattr(native.NativeProduct, "multiply", multiply)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
    assert engine.schedule.rewritten == ("chunked loss", "fast products")
    assert model.words.weight.shape in shapes


@pytest.mark.parametrize("cause", ["the option", "no compiler", "another processor"])
def test_it_stays_off(cause, monkeypatch):
    if cause == "no compiler":
        monkeypatch.setattr(native, "native_product", lambda: None)
    imitate(monkeypatch, **WITHOUT_BF16)
    monkeypatch.setattr(native, "is_faster_than_torch", lambda: cause != "another processor")
    model = mostly_frozen()
    with wavelet.Wavelet(model, None, classify, fast_products=cause != "the option") as engine:
        assert_plain(engine, model, classify, texts(), path="split skipping")
    assert not engine.schedule.rewritten


def frozen(*shape, **options):
    return nn.Parameter(torch.randn(*shape, **options), requires_grad=False)


def product(func, *args, **kwargs):
    return products.FastProducts.multiply(Ledger({Feature.FAST_PRODUCTS}), func, args, kwargs)


def test_addmm_and_an_activation_in_place():
    bias, inputs, weight = frozen(3), torch.randn(5, 4, requires_grad=True), frozen(4, 3)
    found, wanted = product(torch.addmm, bias, inputs, weight).relu_(), torch.addmm(bias, inputs, weight).relu_()
    torch.testing.assert_close(*((each, torch.autograd.grad(each.sum(), inputs)) for each in (found, wanted)))


def test_what_it_would_get_wrong_is_left_to_torch():
    inputs, weight = torch.randn(5, 4), frozen(4, 4)
    assert product(F.linear, inputs, weight) is not None
    assert product(F.linear, inputs, weight, bias=frozen(4)) is None
    assert product(F.linear, inputs, frozen(4, 3)) is None
    assert product(F.linear, inputs.double(), frozen(4, 4, dtype=torch.float64)) is None
    assert product(F.linear, inputs.double(), weight) is None
    assert product(F.linear, inputs.to_sparse(), weight) is None
    assert product(torch.addmm, frozen(4), inputs, weight, alpha=2) is None
    assert product(torch.addmm, 0.5, frozen(4), inputs, weight) is None
    with torch.autocast("cpu"):
        assert product(F.linear, inputs, weight) is None


def test_the_audit_catches_a_wrong_product(monkeypatch):
    original = native.NativeProduct.multiply
    monkeypatch.setattr(native.NativeProduct, "multiply", lambda *args, **options: 1.01 * original(*args, **options))
    model = mostly_frozen()
    with wavelet.Wavelet(model, None, classify, skip=False, audit="auto") as engine:
        assert_plain(engine, model, classify, texts(), path="split trimmed")
    assert "fast products is off because an audit has found" in engine.schedule.reason


@pytest.mark.parametrize("reentrant", [None, False])
@pytest.mark.parametrize(("options", "path"), [({}, "split skipping"), ({"skip": False}, "split trimmed")])
def test_trained_layers_compute_each_weight_gradient_once(options, path, reentrant, monkeypatch):
    model = Text(reentrant=reentrant)
    by_autograd = mock.Mock(wraps=function.sum_over_tokens)
    with wavelet.Wavelet(model, None, classify, **options) as engine:
        assert_plain(engine, model, classify, texts(), path=path)
        monkeypatch.setattr(function, "sum_over_tokens", by_autograd)
        assert_plain(engine, model, classify, texts(), path=path)
    assert "fast products" in engine.schedule.rewritten
    assert IS_OLDEST or by_autograd.called == (reentrant is not None)


def test_a_bias_that_is_computed_gets_its_gradient():
    def loss(model, batch):
        return F.linear(pooled(model, batch), model.last.weight, model.last.bias.exp()).square().mean()

    model = Text()
    model.last = nn.Linear(WORDS, 4)
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")


def test_under_a_budget_trained_layers_stay_with_torch():
    model = Text()
    with wavelet.Wavelet(model, None, classify, budget="8MiB") as engine:
        assert_plain(engine, model, classify, texts(), path="split skipping")
    assert "fast products" not in engine.schedule.rewritten


def test_a_deferred_layer_may_be_read_first_inside_a_transform():
    def loss(model, batch):
        scores = logits(model, batch)
        scaled = torch.vmap(lambda factor: scores * factor)(torch.ones(2)).mean(0)
        return F.cross_entropy(scaled.flatten(0, 1), batch["labels"].flatten())

    model = mostly_frozen()
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
    assert "fast products" in engine.schedule.rewritten
