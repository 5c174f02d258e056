"""Quantized layers compute only the real tokens. `make test-quantized` installs the libraries that some tests need."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from wavelet.optimizations.skipping import quantized
from wavelet.safety.checks.rounding import OtherRounding

import wavelet
from tests.support.logs import Log
from tests.support.texts import WORDS, assert_plain, classify, texts

WIDTH, RANK = 64, 16


class Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx, inputs, weight, layer):
        ctx.weight = weight / 64
        layer.note(inputs.shape[:-1].numel())
        return layer.finish(F.linear(inputs, ctx.weight))

    @staticmethod
    def backward(ctx, gradient):
        return gradient @ ctx.weight, None, None


class InEightBits(nn.Module):
    def __init__(self, note=lambda _: None, finish=lambda outputs: outputs):
        super().__init__()
        self.register_buffer("weight", torch.randint(-8, 8, (WIDTH, WIDTH), dtype=torch.int8))
        self.note, self.finish = note, finish

    def forward(self, inputs):
        outputs = Product.apply(inputs, self.weight, self)
        return outputs[0] if isinstance(outputs, tuple) else outputs


class Adapted(nn.Module):
    """The embedding is frozen, so only the second quantized layer has a backward."""

    def __init__(self, make_layer, reentrant=None):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(WORDS, WIDTH).requires_grad_(False)
        self.first, self.second = make_layer(), make_layer()
        self.adapter = nn.Sequential(nn.Linear(WIDTH, RANK), nn.Linear(RANK, WIDTH))
        self.reentrant = reentrant

    def forward(self, ids, _mask):
        hidden = self.words(ids)
        hidden = (self.first(hidden) + self.adapter(hidden)).tanh()
        if self.reentrant is None:
            return self.second(hidden)
        return checkpoint(self.second, hidden, use_reentrant=self.reentrant)


MASK = texts()["attention_mask"]
REAL = MASK.float().mean().item()


def run(model, **options):
    with wavelet.Wavelet(model, None, classify, microbatches=1, skip=True, **options) as engine:
        assert_plain(engine, model, classify, texts(), path="whole skipping")
    return engine.schedule


@pytest.mark.parametrize("options", [{}, {"budget": "8MiB"}])
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_a_custom_function_gets_only_the_real_tokens(reentrant, options):
    rows = Log()
    schedule = run(Adapted(lambda: InEightBits(rows.append), reentrant), **options)
    assert MASK.sum() in rows
    assert schedule.computed == pytest.approx(REAL)
    assert "quantized layers" in schedule.rewritten


def test_a_function_that_depends_on_the_position_computes_all_tokens_and_counts_as_such():
    def finish(outputs):
        return outputs + torch.arange(outputs.size(1))[:, None] * torch.eye(WIDTH)[0]

    schedule = run(Adapted(lambda: InEightBits(finish=finish)))
    assert schedule.computed == pytest.approx((WIDTH + REAL * RANK) / (WIDTH + RANK))


def test_a_function_with_another_kind_of_result_computes_all_tokens():
    assert not run(Adapted(lambda: InEightBits(finish=lambda outputs: (outputs,)))).rewritten


def test_the_audit_catches_a_wrong_result(monkeypatch):
    def on_real_tokens(ledger, layer, *args):
        return original(ledger, lambda inputs: layer(inputs) * (1 if ledger.is_trial else 1.01), *args)

    original = quantized.on_real_tokens
    monkeypatch.setattr(quantized, "on_real_tokens", on_real_tokens)
    assert "quantized layers is off because an audit" in run(Adapted(InEightBits), audit="auto").reason


@torch.library.custom_op("wavelet_tests::product_in_eight_bits", mutates_args=())
def opaque_product(inputs: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    return F.linear(inputs, weight / 64)


def test_other_rounding_reaches_the_product_inside_a_custom_operator():
    arguments = torch.randn(5, WIDTH), InEightBits().weight
    exact = opaque_product(*arguments)
    with OtherRounding(1):
        disturbed = opaque_product(*arguments)
    assert 0 < (disturbed - exact).norm() < 1e-6 * exact.norm()


def test_the_cost_model_sees_the_product_inside_a_custom_operator():
    def cost_of(product):
        model = Adapted(InEightBits)
        model.first.forward = lambda inputs: product(inputs, model.first.weight)
        with wavelet.Wavelet(model, None, classify, skip=False) as engine:
            engine.backward(texts())
            (verdict,) = engine.runtime.chooser.verdicts.values()
        return verdict.evidence.cost

    unpacked = torch.randn(WIDTH, WIDTH) / 16
    opaque, visible = cost_of(opaque_product), cost_of(lambda inputs, _: F.linear(inputs, unpacked))
    assert opaque.per_element == pytest.approx(visible.per_element, rel=0.01)
    assert opaque.weights > visible.weights


def bitsandbytes_4_bits():
    layers = pytest.importorskip("bitsandbytes.nn")
    return layers.Linear4bit(WIDTH, WIDTH, bias=False, quant_type="nf4", compute_dtype=torch.float32).to("cpu")


def bitsandbytes_8_bits():
    layers = pytest.importorskip("bitsandbytes.nn")
    return layers.Linear8bitLt(WIDTH, WIDTH, has_fp16_weights=False, threshold=6.0).to("cpu")


def torchao_int8():
    quantization = pytest.importorskip("torchao.quantization")
    layer = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
    quantization.quantize_(layer, quantization.Int8WeightOnlyConfig())
    return layer


def torchao_nf4():
    quantization = pytest.importorskip("torchao.quantization")
    layer = nn.Linear(WIDTH, WIDTH, bias=False)
    layer.weight = nn.Parameter(quantization.to_nf4(layer.weight.data, 16, 4), requires_grad=False)
    return layer


@pytest.mark.parametrize("reentrant", [None, False])
@pytest.mark.parametrize("make_layer", [bitsandbytes_4_bits, bitsandbytes_8_bits, torchao_int8, torchao_nf4])
def test_the_real_libraries(make_layer, reentrant):
    schedule = run(Adapted(make_layer, reentrant), audit="auto")
    assert schedule.computed == pytest.approx(REAL)
    assert "quantized layers" in schedule.rewritten
    assert schedule.audit.share == 1
