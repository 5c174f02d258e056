"""An audit passes a sound forward, calls none of the user's code, and finds a fault of a rule or a kernel."""

import pytest
import torch
from torch.utils.checkpoint import checkpoint

import wavelet
from wavelet.tape.kernels import attention, products
from wavelet.tape.rules import layers

from .models import BATCH, IDS, MASK, Encoder, assert_same, bert, gradients, llama, of_real, run


@pytest.mark.parametrize("make", [llama, lambda: bert("BertForMaskedLM", attn_implementation="eager")])
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_a_sound_model_passes_and_runs_once(make, reentrant):
    def program(model):
        calls = []
        model.get_input_embeddings().register_forward_hook(lambda *_: calls.append(None))
        if reentrant is not None:
            model.gradient_checkpointing_enable({"use_reentrant": reentrant})
        return gradients(model, model.train()(**BATCH).loss), len(calls)

    assert_same(program, make, replays=False, audit=1)


@pytest.mark.parametrize("options", [{}, {"fast_dropout": False}, {"skip": False}])
@pytest.mark.parametrize("dtype", [None, torch.bfloat16])
def test_an_audit_changes_neither_the_dropout_nor_the_gradient(options, dtype):
    results = []
    for audit in None, 1:
        torch.manual_seed(0)
        model = wavelet.optimize(Encoder(dropout=0.2), audit=audit, **options)
        with torch.autocast("cpu", enabled=dtype is not None):
            loss = of_real(model(IDS, MASK, lambda *args: checkpoint(*args, use_reentrant=False)).float())
        results.append([*gradients(model, loss).values(), torch.rand(1)])
    assert all(map(torch.equal, *results, strict=True))


@pytest.mark.parametrize(
    ("owner", "name", "options", "switch"),
    [
        (layers, "multiply_rows", {}, "skip=False"),
        (attention.AttentionPlan, "run", {}, "skip=False"),
        (attention.AttentionPlan, "run", {"skip": False}, "fast_attention=False"),
        (products, "by_kernel", {"skip": False}, "fast_products=False"),
    ],
)
def test_a_fault_is_found_in_every_nth_forward(monkeypatch, owner, name, options, switch):
    original = getattr(owner, name)

    def faulty(*args, **kwargs):
        result = torch.nn.functional.linear(*args[1][:3]) if name == "by_kernel" else original(*args, **kwargs)
        return result * 1.01

    monkeypatch.setattr(owner, name, faulty)
    model = wavelet.optimize(Encoder(dropout=0.1), audit=3, **options)
    for _ in range(2):
        of_real(run(model))
    with pytest.raises(wavelet.AuditError, match=f"models.py:.* differs from torch's .* pass {switch}"):
        of_real(run(model))
