"""Pretrained models pass their audits on the model of AMX's tiles. They amplify rounding more than random ones do."""

import copy

import pytest
import torch

import wavelet
from tests.support.processors import with_tile_model
from tests.support.texts import assert_close, gradients
from wavelet.devices.products import function
from wavelet.optimizations.kernels import products
from wavelet.optimizations.skipping import heads

hf = pytest.importorskip("transformers")

NUM_LAYERS = 2
SENTENCES = (
    "My new card has not arrived, although I ordered it more than two weeks ago.",
    "Why was I charged twice?",
    "The river rose during the night, and by morning the road to the village lay under a metre of brown water.",
    "Please tell me how to change my address.",
    "A compiler translates a program into instructions that the processor can run.",
    "It works now, thanks.",
)


def pretrained(kind, name, **options):
    try:
        return kind.from_pretrained(name, **options)
    except OSError as error:
        pytest.skip(f"{name} cannot be downloaded: {error}")


def tokenized(name, sentences):
    tokenizer = pretrained(hf.AutoTokenizer, name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    return dict(tokenizer(sentences, padding=True, return_tensors="pt"))


def minilm():
    name, sentences = "sentence-transformers/all-MiniLM-L6-v2", [*SENTENCES * 5]
    model = pretrained(hf.AutoModelForSequenceClassification, name, num_hidden_layers=NUM_LAYERS, num_labels=7)
    return model, {**tokenized(name, sentences), "labels": torch.arange(len(sentences)) % 7}


def language_model(name, **options):
    model, batch = pretrained(hf.AutoModelForCausalLM, name, dtype=torch.float32, **options), tokenized(name, SENTENCES)
    return model, {**batch, "labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)}


def distilgpt2():
    return language_model("distilbert/distilgpt2", n_layer=NUM_LAYERS)


def smollm2():
    return language_model("HuggingFaceTB/SmolLM2-135M-Instruct", num_hidden_layers=NUM_LAYERS)


def smollm2_with_a_frozen_head():
    model, batch = smollm2()
    model.lm_head.requires_grad_(False)
    return model, batch


def dinov2():
    name = "facebook/dinov2-small"
    model = pretrained(hf.AutoModelForImageClassification, name, num_hidden_layers=NUM_LAYERS, out_indices=[NUM_LAYERS])
    images = torch.nn.functional.interpolate(torch.randn(6, 3, 14, 14), 112, mode="bicubic")
    return model, {"pixel_values": images, "labels": torch.arange(6) % 2}


def loss(model, batch):
    return model(**batch).loss


@pytest.mark.ci_cases("minilm", "dinov2")
@pytest.mark.parametrize("job", [minilm, distilgpt2, smollm2, smollm2_with_a_frozen_head, dinov2])
def test_a_shortened_model_passes_its_audit_and_keeps_the_kernel(job, monkeypatch):
    torch.manual_seed(0)
    model, batch = job()
    exact = copy.deepcopy(model.eval()).double()
    wanted = loss(
        exact, {name: value.double() if value.is_floating_point() else value for name, value in batch.items()}
    )
    wanted.backward()

    calls = with_tile_model(monkeypatch)
    monkeypatch.setattr(function, "MIN_SUMMED_TOKENS", 0)  # the model of the tiles is too slow for many tokens
    monkeypatch.setattr(products, "MIN_TRAINED_WORK", 0)
    monkeypatch.setattr(heads, "CHUNK", 40)
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip="input_ids" in batch, fast_products=True) as engine:
        step = engine.backward(batch)
    schedule = engine.schedule
    assert "fast products" in schedule.rewritten, schedule.explain()
    assert (schedule.audit.batch, schedule.audit.share) == (0, 1.0)
    assert schedule.audit.error < 5e-5
    assert "an audit has found" not in schedule.explain()
    assert {call.is_backward for call in calls} == {False, True}
    assert not any(call.is_refused for call in calls)
    if isinstance(model, hf.GenerationMixin):
        assert "chunked loss" in schedule.rewritten
        assert any(call.is_backward and call.depth == model.config.vocab_size for call in calls)
    assert step.loss == pytest.approx(wanted.item(), rel=2e-6)
    assert_close(gradients(model), gradients(exact), 5e-5)
