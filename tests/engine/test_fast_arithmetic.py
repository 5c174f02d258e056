"""On a processor with bf16 units, the choices follow the speed of the products and the cost of casting weights."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.processors import WITH_AMX, WITH_BF16_VECTORS, WITHOUT_BF16, imitate, lowered_precision
from tests.support.texts import Text, assert_close, gradients, next_token, texts
from wavelet.batch import cost
from wavelet.batch.arithmetic import Arithmetic
from wavelet.batch.cost import Cost

in_bfloat16 = partial(torch.autocast, "cpu", torch.bfloat16)
FORWARD = Cost(per_element=1000.0, operators=100, weights=10**6, product_share=0.9)

pytestmark = pytest.mark.filterwarnings("ignore:this processor has no units")


@pytest.mark.parametrize(
    ("units", "dtype", "lowered", "work"),
    [
        (WITHOUT_BF16, torch.bfloat16, None, 1000),
        (WITH_AMX, torch.float32, None, 1000),
        (WITH_AMX, torch.float16, None, 1000),
        (WITH_AMX, torch.bfloat16, None, 100 + 900 / 3),
        (WITH_AMX, torch.float32, "matmul", 100 + 900 / 2),
        (WITH_AMX, torch.float32, "conv", 1000),
        (WITH_BF16_VECTORS, torch.bfloat16, None, 100 + 900 / 1.5),
        (WITH_BF16_VECTORS, torch.float32, "matmul", 1000),
    ],
)
def test_only_the_products_get_faster(units, dtype, lowered, work, monkeypatch):
    imitate(monkeypatch, **units)
    with lowered_precision(lowered) if lowered else nullcontext():
        assert FORWARD.computed_in(Arithmetic(dtype)).per_element == pytest.approx(work)


def test_the_kernel_counts_only_where_it_runs(monkeypatch):
    def work(units, **arithmetic):
        imitate(monkeypatch, **units)
        return FORWARD.computed_in(Arithmetic(**arithmetic)).per_element

    assert work(WITH_AMX, has_fast_products=True) < 700
    assert work(WITH_AMX) == work(WITH_BF16_VECTORS, has_fast_products=True) == 1000


def test_casts_of_weights_add_to_the_cost_of_each_microbatch(monkeypatch):
    imitate(monkeypatch, **WITHOUT_BF16)
    cast = FORWARD.computed_in(Arithmetic(torch.bfloat16, casts_weights=True))
    added_work = (cast.overhead(1) - FORWARD.overhead(1)) * FORWARD.per_element
    assert added_work == pytest.approx(cost.PER_CAST * FORWARD.weights)


@pytest.mark.usefixtures("large_models")
def test_a_budget_measures_again_on_another_processor(monkeypatch):
    def run(units, state=None):
        imitate(monkeypatch, **units)
        model = Text()
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.01), next_token, budget="1x") as engine:
            if state is not None:
                engine.load_state_dict(state)
                return engine.state_dict()["in_place"]["budget"]["measurements"]["footprints"]
            engine.step(texts())
            return engine.state_dict()

    state = run(WITHOUT_BF16)
    assert run(WITHOUT_BF16, state) == state["in_place"]["budget"]["measurements"]["footprints"] != {}
    assert run(WITH_AMX, state) == {}


class Residual(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Conv2d(64, 64, 3, padding=1), nn.BatchNorm2d(64), nn.ReLU())

    def forward(self, images):
        return images + super().forward(images)


def resnet():
    torch.manual_seed(0)
    stem = nn.Conv2d(3, 64, 3), nn.BatchNorm2d(64), nn.ReLU()
    return nn.Sequential(*stem, Residual(), Residual(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


def images(seed, dtype=torch.float32):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(4, 3, 10, 10, generator=generator).to(dtype), torch.randint(10, (4,), generator=generator)


def classify(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


@pytest.mark.usefixtures("large_models")
@pytest.mark.parametrize("precision", ["option", "around the step", "weights"])
def test_a_convolutional_network_in_bfloat16_gets_channels_last(precision, monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS)
    dtype = torch.bfloat16 if precision == "weights" else torch.float32
    model = resnet().to(dtype)
    with (
        wavelet.Wavelet(model, None, classify, autocast=torch.bfloat16 if precision == "option" else None) as engine,
        in_bfloat16(enabled=precision == "around the step"),
    ):
        engine.backward(images(0, dtype))
    assert "channels-last" in engine.schedule.rewritten
    found = gradients(model)
    with in_bfloat16(enabled=precision != "weights"):
        plain = classify(model, images(0, dtype))
    plain.backward()
    assert_close(found, gradients(model), 0.05)


@pytest.mark.usefixtures("large_models")
@pytest.mark.parametrize("units", [WITHOUT_BF16, WITH_AMX], ids=["no units", "AMX"])
def test_on_other_processors_the_kernels_come_back_in_float32(units, monkeypatch):
    imitate(monkeypatch, **units)
    with wavelet.Wavelet(resnet(), None, classify) as engine:
        with in_bfloat16():
            engine.backward(images(0))
        assert "channels-last" not in engine.schedule.rewritten
        engine.backward(images(1))
    assert "channels-last" in engine.schedule.rewritten
