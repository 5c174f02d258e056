"""On a processor with bf16 units, the choices follow the speed of the products and the cost of casting weights."""

import warnings
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from wavelet.safety.checks.sandbox import DroppedActivations, Sandbox

import wavelet
from tests.support.logs import Log
from tests.support.processors import WITH_AMX, WITH_BF16_VECTORS, WITHOUT_BF16, imitate, lowered_precision
from tests.support.texts import Text, assert_close, gradients, next_token, path_of, texts
from wavelet.batch import cost
from wavelet.batch.arithmetic import Arithmetic
from wavelet.batch.cost import Cost

in_bfloat16 = partial(torch.autocast, "cpu", torch.bfloat16)
FORWARD = Cost(per_element=1000.0, operators=100, weights=10**6, largest=1, saved=10, product_share=0.9)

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
        assert FORWARD.computed_in(Arithmetic(dtype, has_fast_products=True)).per_element == pytest.approx(work)


def test_the_kernel_counts_only_where_it_runs(monkeypatch):
    def work(units, **arithmetic):
        imitate(monkeypatch, **units)
        return FORWARD.computed_in(Arithmetic(**arithmetic), with_kernel=True).per_element

    assert work(WITH_AMX, has_fast_products=True) < 700
    assert work(WITH_AMX) == work(WITH_BF16_VECTORS, has_fast_products=True) == 1000


def test_casts_of_weights_cost_each_microbatch_the_same_whatever_the_check_has_run(monkeypatch):
    def cost_of(num_tokens, autocast):
        inputs = torch.randn(num_tokens, 512, requires_grad=True) + 1
        dropped = DroppedActivations(layer)
        with dropped, Sandbox(layer) as sandbox, autocast:
            layer(inputs)
        return sandbox.cost(num_tokens, dropped.bytes)

    imitate(monkeypatch, **WITHOUT_BF16)
    layer = nn.Linear(512, 512, bias=False)
    few, many, uncast = cost_of(4, in_bfloat16()), cost_of(400, in_bfloat16()), cost_of(4, nullcontext())
    assert (few.per_element, few.saved) == (many.per_element, many.saved)
    assert few.training_bytes(0) == 2 * layer.weight.numel()
    cast = uncast.computed_in(Arithmetic(torch.bfloat16, casts_weights=True))
    assert (cast.overhead(1) - uncast.overhead(1)) * uncast.per_element == pytest.approx(cost.PER_CAST * 512**2)


class Wide(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(
            nn.Embedding(50, 512), nn.Linear(512, 1024), nn.Tanh(), nn.Linear(1024, 512), nn.Linear(512, 5)
        )


def tag(model, batch):
    return F.cross_entropy(model(batch["ids"]).flatten(0, 1), batch["labels"].flatten())


def tag_in_bfloat16(model, batch):
    with in_bfloat16():
        return tag(model, batch)


def texts_of(*lengths, width):
    mask = torch.arange(width) < torch.tensor(lengths)[:, None]
    ids = torch.randint(1, 50, mask.shape, generator=torch.Generator().manual_seed(0)) * mask
    return {"ids": ids, "attention_mask": mask.long(), "labels": (ids % 5).masked_fill(~mask, -100)}


def step_on(units, monkeypatch, batch, *, loss=tag, state=None, **options):
    imitate(monkeypatch, **units)
    model = Wide()
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.01), loss, **options) as engine:
        if state is not None:
            engine.load_state_dict(state)
        engine.step(batch)
        return engine.schedule, engine.state_dict()


@pytest.mark.parametrize("options", [{"autocast": torch.bfloat16}, {"loss": tag_in_bfloat16}], ids=["option", "loss"])
def test_a_batch_that_is_split_with_slow_products_stays_whole_with_fast_ones(options, monkeypatch):
    batch = texts_of(*8 * [96], *24 * [8], width=96)
    slow, _ = step_on(WITHOUT_BF16, monkeypatch, batch, **options)
    fast, _ = step_on(WITH_AMX, monkeypatch, batch, **options)
    assert slow.microbatches > 1
    assert path_of(fast) == "whole skipping"


def test_a_run_that_resumes_on_another_processor_decides_anew(monkeypatch):
    """Once a run splits, it also trims those large batches that would not have begun to."""
    monkeypatch.setattr(cost, "_MIN_BATCH", 1000)
    _, state = step_on(WITHOUT_BF16, monkeypatch, texts_of(*8 * [96], *24 * [8], width=96))
    equal_texts = texts_of(*12 * [80], width=82)
    same, _ = step_on(WITHOUT_BF16, monkeypatch, equal_texts, state=state)
    other, _ = step_on(WITH_BF16_VECTORS, monkeypatch, equal_texts, state=state)
    assert same.kept < 1
    assert (other.kept, other.microbatches) == (1, 1)


@pytest.mark.usefixtures("large_models")
def test_a_budget_measures_again_on_another_processor(monkeypatch):
    def run(units, state=None):
        imitate(monkeypatch, **units)
        model = Text()
        with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.01), next_token, budget="1x") as engine:
            if state is not None:
                engine.load_state_dict(state)
                return engine.state_dict()["in_place"]["budget"]["footprints"]
            engine.step(texts())
            return engine.state_dict()

    state = run(WITHOUT_BF16)
    assert run(WITHOUT_BF16, state) == state["in_place"]["budget"]["footprints"] != {}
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
@pytest.mark.parametrize("precision", ["option", "around the step", "inside the loss", "weights", "setting"])
def test_a_convolutional_network_in_16_bits_runs_plainly_and_gets_advice(precision, monkeypatch):
    def loss(model, batch):
        calls.append(None)
        with in_bfloat16() if precision == "inside the loss" else nullcontext():
            return classify(model, batch)

    imitate(monkeypatch, **WITH_AMX)
    dtype = torch.bfloat16 if precision == "weights" else torch.float32
    model, calls, num_calls = resnet().to(dtype), Log(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    has_second_wave = precision == "setting"  # which is audited again after the first update
    with (
        lowered_precision("conv") if precision == "setting" else nullcontext(),
        pytest.warns(wavelet.WaveletWarning, match="torch.channels_last") as caught,
        wavelet.Wavelet(model, None, loss, autocast=torch.bfloat16 if precision == "option" else None) as engine,
    ):
        for number in range(10):
            calls.clear()
            with in_bfloat16() if precision == "around the step" else nullcontext():
                engine.backward(images(number, dtype))
            num_calls.append(len(calls))
            found = gradients(model)
            with in_bfloat16() if precision in ("option", "around the step") else nullcontext():
                plain = loss(model, images(number, dtype))
            plain.backward()
            assert_close(found, [parameter.grad for parameter in model.parameters()], 1e-3 if has_second_wave else 0)
            optimizer.step()
            optimizer.zero_grad()
    assert set(num_calls[2 if has_second_wave else 1 :]) == {1}
    assert num_calls[0] == 1 or precision not in ("option", "around the step")
    assert len(caught) == 1
    layout = next(each for each in engine.schedule.optimizations if each.name == "channels-last")
    assert "16 bits" in layout.cause
    assert "torch.channels_last" in layout.remedy


@pytest.mark.usefixtures("large_models")
def test_a_network_that_is_channels_last_gets_no_advice(monkeypatch):
    imitate(monkeypatch, **WITH_AMX)
    model = resnet().to(memory_format=torch.channels_last)
    with warnings.catch_warnings(), wavelet.Wavelet(model, None, classify, autocast=torch.bfloat16) as engine:
        warnings.simplefilter("error")
        engine.backward(images(0))
    assert not engine.schedule.rewritten


@pytest.mark.usefixtures("large_models")
@pytest.mark.filterwarnings("ignore:Wavelet leaves convolutions")
@pytest.mark.parametrize("is_inside", [False, True])
def test_the_kernels_come_back_in_float32(is_inside):
    def loss(model, batch):
        with in_bfloat16(enabled=is_inside and is_cast):
            return classify(model, batch)

    model, is_cast = resnet(), True
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=0.1), loss) as engine:
        with in_bfloat16(enabled=not is_inside):
            engine.backward(images(0))
        assert "channels-last" not in engine.schedule.rewritten
        is_cast = False
        if is_inside:  # only a resumed run looks again
            engine.load_state_dict(engine.state_dict())
        for number in range(1, 6):
            engine.backward(images(number))
    assert "channels-last" in engine.schedule.rewritten
