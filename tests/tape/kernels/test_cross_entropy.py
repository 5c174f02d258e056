"""An output layer that is fused with its loss gives torch's values and derivatives."""

import pytest
import torch
from torch.nn import functional as F

from wavelet.tape.kernels import cross_entropy

from ..models import LABELS, REAL, Encoder, assert_same, gradients, run

FUSED = "fused cross-entropy"


def large_head():
    return Encoder(is_eager=True, num_outputs=cross_entropy.MIN_CLASSES)


def shifted_loss(logits, **options):
    return F.cross_entropy(logits[:, :-1].contiguous().float().flatten(0, 1), LABELS[:, 1:].flatten(), **options)


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    monkeypatch.setattr(cross_entropy, "CHUNK", 16)
    monkeypatch.setattr(cross_entropy, "_BLOCK_ELEMENTS", 5 * cross_entropy.MIN_CLASSES)


@pytest.mark.parametrize("reduction", ["mean", "sum", "none"])
@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("dtype", [None, torch.bfloat16])
def test_the_loss_and_two_backwards(reduction, is_frozen, dtype):
    def program(model):
        model.head.requires_grad_(not is_frozen)
        with torch.autocast("cpu", enabled=dtype is not None):
            loss = shifted_loss(run(model), reduction=reduction)
        loss.sum().backward(retain_graph=True)
        return loss, gradients(model, loss.square().sum())

    assert assert_same(program, large_head, replays=False, tolerance=3e-2 if dtype else 1e-5).kernels[FUSED] == 1


@pytest.mark.parametrize("is_frozen", [False, True])
def test_second_and_batched_derivatives(is_frozen):
    def program(model):
        model.head.requires_grad_(not is_frozen)
        losses = shifted_loss(run(model), reduction="none")
        vectors = torch.rand(2, len(losses))
        batched = torch.autograd.grad(
            losses, model.layers[1].norm.bias, vectors, is_grads_batched=True, retain_graph=True
        )
        (of_words,) = torch.autograd.grad(losses.sum(), model.words.weight, create_graph=True)
        return batched, gradients(model, of_words.square().sum())

    assert assert_same(program, large_head, replays=False).kernels[FUSED] == 1


def changed_weight(model):
    logits = run(model)
    with torch.no_grad():
        model.head.bias += 1
    return shifted_loss(logits)


UNFUSED = {
    "smoothing": lambda model: shifted_loss(run(model), label_smoothing=0.1),
    "class weights": lambda model: shifted_loss(run(model), weight=torch.rand(cross_entropy.MIN_CLASSES)),
    "capped": lambda model: shifted_loss(run(model).tanh()),
    "fewer classes": lambda model: shifted_loss(run(model)[..., :100]),
    "changed weight": changed_weight,
}


@pytest.mark.parametrize("loss", UNFUSED.values(), ids=UNFUSED)
def test_what_the_kernel_cannot_express_is_not_fused(loss):
    assert FUSED not in assert_same(lambda model: gradients(model, loss(model)), large_head, replays=False).kernels


def test_logits_without_a_graph_pass_no_gradient():
    def program(model):
        with torch.no_grad():
            logits = run(model)
        return shifted_loss(logits).requires_grad, shifted_loss(run(model).detach()).requires_grad

    assert_same(program, large_head, replays=False)


def test_a_metric_that_reads_the_logits_again_ends_the_fusion():
    def program(model):
        results = []
        for _ in range(3):
            logits = run(model)
            results.append((shifted_loss(logits), ((logits.argmax(-1) == LABELS) & REAL).sum()))
        return results

    assert assert_same(program, large_head, replays=False).kernels[FUSED] == 1


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("has_16_bits", [False, True])
def test_fused_logits_and_their_views_get_their_gradients_after_the_loss(is_frozen, has_16_bits):
    def program(model):
        model.head.requires_grad_(not is_frozen)
        with torch.autocast("cpu", enabled=has_16_bits):
            logits = run(model)
            shifted = logits[:, :-1].contiguous().float().flatten(0, 1)
            loss = F.cross_entropy(shifted, LABELS[:, 1:].flatten())
        found = torch.autograd.grad(loss, [logits, shifted], retain_graph=True)
        shifted.register_hook(lambda gradient: 2 * gradient)
        logits.retain_grad()
        return found, gradients(model, loss), logits.grad

    assert assert_same(program, large_head, tolerance=3e-2 if has_16_bits else 1e-5).kernels[FUSED] == 1


def test_a_penalty_on_the_gradient_of_fused_logits():
    def program(model):
        logits = run(model)
        loss = shifted_loss(logits, reduction="sum")
        (gradient,) = torch.autograd.grad(loss, logits, create_graph=True)
        penalty = (gradient * torch.arange(logits.size(-1)).sin()).sum().square()
        return torch.autograd.grad(penalty, logits, retain_graph=True), gradients(model, penalty + logits.mean())

    assert assert_same(program, large_head).kernels[FUSED] == 1
