"""Training in 16 bits: the widened products, the warning, and models that run only under autocast."""

import copy
import warnings
from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.processors import WITH_BF16_VECTORS, WITHOUT_BF16, imitate
from tests.support.texts import Text, assert_close, classify, gradients, path_of, texts

from .kernel_calls import by_kernel

pytestmark = [pytest.mark.usefixtures("large_models"), pytest.mark.filterwarnings("ignore:this processor has no units")]
IN_16_BITS = 2e-2


@pytest.fixture(autouse=True)
def _without_units(monkeypatch):
    imitate(monkeypatch, **WITHOUT_BF16)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("is_cast", [False, True])
@pytest.mark.parametrize("func", [F.linear, torch.addmm])
def test_a_product_and_its_gradients_are_torchs(func, is_cast, dtype):
    torch.manual_seed(0)
    shapes = {
        F.linear: [(2, 5, 64), (96, 64), (96,)],
        torch.addmm: [(96,), (10, 64), (64, 96)],
    }
    args = [torch.randn(shape, dtype=torch.float32 if is_cast else dtype, requires_grad=True) for shape in shapes[func]]
    with torch.autocast("cpu", dtype, enabled=is_cast):
        found, wanted = by_kernel(func, args), func(*args)
    gradient = torch.randn_like(wanted)
    pairs = zip(*(torch.autograd.grad(result, args, gradient) for result in (found, wanted)), strict=True)
    for ours, torchs in ((found, wanted), *pairs):
        assert (ours.dtype, ours.shape) == (torchs.dtype, torchs.shape)
        # Operands that were not rounded would change far more than the few sums that end between two values.
        assert (ours != torchs).float().mean() < 0.02
        torch.testing.assert_close(ours, torchs, rtol=1e-2, atol=1e-2)


@pytest.mark.parametrize(
    ("inputs", "weight", "bias"),
    [
        (torch.ones(4, 64), torch.ones(64, 64), None),
        (torch.ones(4, 64), torch.ones(64, 64).bfloat16(), None),
        (torch.ones(4, 60).bfloat16(), torch.ones(64, 64).bfloat16(), None),
        (torch.ones(64).bfloat16(), torch.ones(64, 64).bfloat16(), None),
        (torch.ones(4, 64).bfloat16(), torch.ones(64, 64).bfloat16(), torch.ones(4, 64).bfloat16()),
    ],
)
def test_other_calls_are_left_to_torch(inputs, weight, bias):
    assert by_kernel(F.linear, (inputs, weight, bias)) is None


def in_place(bank):
    with torch.no_grad():
        bank.neg_()


WRITES = {
    "in place": in_place,
    "through data": lambda bank: bank.data.neg_(),
    "through numpy": lambda bank: bank.detach().numpy().fill(1),
    "assigned": lambda bank: setattr(bank, "data", -bank.data),
}


@pytest.mark.parametrize("is_parameter", [False, True], ids=["buffer", "parameter"])
@pytest.mark.parametrize("how", WRITES)
def test_the_backward_reads_the_weight_that_the_forward_has_read(how, is_parameter):
    def loss(model, inputs):
        value = F.linear(model(inputs), model.bank).float().square().mean()
        WRITES[how](model.bank)
        return value

    torch.manual_seed(0)
    plain, inputs, bank = nn.Linear(64, 64), torch.randn(8, 64), torch.randn(64, 64)
    plain.bank = nn.Parameter(bank, requires_grad=False) if is_parameter else nn.Buffer(bank)
    model = copy.deepcopy(plain)
    with wavelet.Wavelet(model, None, loss, autocast=torch.bfloat16) as engine:
        engine.backward(inputs)
    with torch.autocast("cpu", torch.bfloat16):
        value = loss(plain, inputs)
    value.backward()
    assert_close(gradients(model), gradients(plain), IN_16_BITS)
    assert "widened products" in engine.schedule.rewritten


def test_a_weight_in_16_bits_that_is_assigned_later_gives_torchs_gradient():
    def gradient(product):
        inputs, weight = torch.ones(4, 64).bfloat16().requires_grad_(), torch.ones(64, 64).bfloat16()
        result = product(inputs, weight)
        weight.data = -weight.data
        return torch.autograd.grad(result.sum(), inputs)[0]

    ours = gradient(lambda *args: by_kernel(F.linear, args))
    assert torch.equal(ours, gradient(F.linear))


def test_a_layer_in_a_loop_keeps_one_copy_of_its_weight_until_that_changes():
    def saved_weight():
        with torch.autocast("cpu", torch.bfloat16):
            results.append(by_kernel(F.linear, (inputs, weight)))
        return results[-1].grad_fn.saved_tensors[1].data_ptr()

    inputs, weight, results = torch.ones(4, 64, requires_grad=True), torch.ones(64, 64), []
    first = saved_weight()
    assert saved_weight() == first
    weight.data.neg_()
    assert saved_weight() != first
    assert results[-1][0, 0] == -64


@pytest.mark.parametrize("reentrant", [None, False, True])
@pytest.mark.parametrize("skip", [False, True])
def test_training_under_autocast_has_the_plain_loops_gradient(skip, reentrant):
    model = Text(width=64, reentrant=reentrant)
    with wavelet.Wavelet(model, None, classify, autocast=torch.bfloat16, skip=skip) as engine:
        engine.backward(texts())
    found = gradients(model)
    with torch.autocast("cpu", torch.bfloat16):
        loss = classify(model, texts())
    loss.backward()
    assert_close(found, gradients(model), IN_16_BITS)
    assert "widened products" in engine.schedule.rewritten
    assert path_of(engine.schedule) == ("whole skipping" if skip else "whole")


@pytest.mark.parametrize("lacks_units", [False, True])
@pytest.mark.parametrize("precision", ["float32", "option", "inside the loss", "weights"])
def test_slow_16_bits_are_named_once(precision, lacks_units, monkeypatch):
    def loss(model, batch):
        with torch.autocast("cpu", torch.bfloat16) if precision == "inside the loss" else nullcontext():
            return classify(model, batch)

    imitate(monkeypatch, **(WITHOUT_BF16 if lacks_units else WITH_BF16_VECTORS))
    model = Text(width=64).to(torch.bfloat16 if precision == "weights" else torch.float32)
    autocast = torch.bfloat16 if precision == "option" else None
    with (
        warnings.catch_warnings(record=True) as caught,
        wavelet.Wavelet(model, None, loss, autocast=autocast) as engine,
    ):
        warnings.simplefilter("always")
        for seed in range(2):
            engine.backward(texts(seed))
    is_slow = lacks_units and precision != "float32"
    assert sum("bf16=False" in str(warning.message) for warning in caught) == is_slow
    assert ("widened products" in engine.schedule.rewritten) == is_slow


@pytest.mark.parametrize("has_units", [False, True])
def test_float16_is_widened_unless_onednn_takes_it(has_units, monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS | {"has_float16_units": has_units})
    model = Text(width=64)
    with wavelet.Wavelet(model, None, classify, autocast=torch.float16) as engine:
        engine.backward(texts())
    assert ("widened products" in engine.schedule.rewritten) != has_units
    found = gradients(model)
    model.zero_grad()
    with torch.autocast("cpu", torch.float16):
        loss = classify(model, texts())
    loss.backward()
    assert_close(found, gradients(model), IN_16_BITS)


@pytest.mark.parametrize("is_callers", [False, True])
@pytest.mark.parametrize(
    ("options", "path"), [({}, "whole skipping"), ({"microbatches": "auto", "skip": False}, "split trimmed")]
)
def test_a_model_that_runs_only_under_autocast_is_checked_under_it(options, path, is_callers):
    def loss(model, batch):
        return F.cross_entropy(model(batch["ids"]).flatten(0, 1).float(), batch["labels"].flatten())

    torch.manual_seed(0)
    model = nn.Sequential(nn.Sequential(nn.Embedding(30, 32), nn.Linear(32, 32)).bfloat16(), nn.Linear(32, 30))
    autocast = None if is_callers else torch.bfloat16
    with wavelet.Wavelet(model, None, loss, autocast=autocast, **options) as engine:
        with torch.autocast("cpu", torch.bfloat16, enabled=is_callers):
            engine.backward(texts())
        found = gradients(model)
    with torch.autocast("cpu", torch.bfloat16):
        plain = loss(model, texts())
    plain.backward()
    assert_close(found, gradients(model), IN_16_BITS)
    assert path_of(engine.schedule) == path, engine.schedule
