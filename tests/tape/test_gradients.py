"""The gradient of a lazy tensor is torch's, also if its rows were used before it was asked for."""

import pytest
import torch
from torch.autograd import grad
from torch.autograd.graph import get_gradient_edge, register_multi_grad_hook
from torch.nn import functional as F

import wavelet

from .models import LABELS, REAL, Encoder, assert_same, gradients, of_all, of_real, run

LOSSES = {
    "real": of_real,
    "two selections": lambda outputs: outputs[:, 0].square().sum() + of_real(outputs),
    "both graphs": lambda outputs: of_real(outputs) + of_all(outputs),
}
with_each_loss = pytest.mark.parametrize("loss", LOSSES.values(), ids=LOSSES)


@with_each_loss
def test_autograd_grad_adds_the_shares_of_both_graphs(loss):
    def program(model):
        outputs = run(model)
        return grad(loss(outputs), [outputs, model.head.weight])

    assert_same(program)


@with_each_loss
def test_an_edge_stands_for_the_uses_before_it(loss):
    def program(model):
        outputs = run(model)
        value = loss(outputs)
        edge, seed = get_gradient_edge(outputs), torch.ones(outputs.shape)
        del outputs
        value.backward(inputs=edge, retain_graph=True)
        return grad(value, [edge, model.head.weight], retain_graph=True), grad(edge, model.head.weight, seed)

    assert_same(program)


def test_an_edge_keeps_the_value_before_a_write():
    def program(model):
        outputs = run(model)
        value = outputs[REAL].sum()
        edge = get_gradient_edge(outputs)
        return grad(value + outputs.mul_(3)[REAL].square().sum(), edge)

    assert_same(program)


@with_each_loss
def test_a_retained_gradient_accumulates_and_can_be_reset(loss):
    def program(model):
        outputs = run(model)
        value = loss(outputs)
        outputs.retain_grad()
        value.backward(retain_graph=True)
        value.backward(retain_graph=True)
        twice, outputs.grad = outputs.grad.clone(), None
        value.backward(inputs=[outputs])
        return twice, outputs.grad

    assert_same(program)


def test_an_unused_tensor_has_no_gradient():
    def program(model):
        used, unused = run(model), run(model)
        loss = of_real(used) + 0 * of_real(unused).detach()
        with pytest.raises(RuntimeError, match="not have been used"):
            grad(loss, unused, retain_graph=True)
        return grad(loss, unused, allow_unused=True, retain_graph=True), grad(loss, unused, materialize_grads=True)

    assert_same(program)


def test_a_copy_that_shares_its_rows_has_a_gradient_of_its_own():
    def program(model):
        strided = run(model).transpose(1, 2)
        copy = strided.contiguous()
        return grad(of_real(strided.mT) + 2 * of_real(copy.mT), [strided, copy])

    assert_same(program)


@pytest.mark.parametrize("is_eager", [False, True])
def test_a_gradient_penalty_gets_second_derivatives(is_eager):
    def program(model):
        loss = of_real(run(model))
        (of_words,) = grad(loss, model.words.weight, create_graph=True)
        return gradients(model, loss + of_words.square().sum())

    from torch.nn.attention import SDPBackend, sdpa_kernel

    with sdpa_kernel(SDPBackend.MATH):  # torch's own kernel has no second derivative
        assert_same(program, lambda: Encoder(is_eager=is_eager), replays=False)


def test_a_saliency_map_of_the_embeddings_needs_no_replay():
    def program(model):
        seen = []
        model.words.register_forward_hook(lambda _, __, output: seen.append(output) or output.retain_grad())
        of_real(run(model)).backward()
        return seen[0].grad

    assert_same(program, replays=False)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_hook_changes_the_gradient_until_it_is_removed(is_late):
    def program(model):
        outputs, seen = run(model), []
        loss = of_real(outputs) if is_late else None
        handle = outputs.register_hook(lambda gradient: seen.append(gradient) or gradient.clamp(max=0.1))
        loss = loss if is_late else of_real(outputs)
        loss.backward(retain_graph=True)
        handle.remove()
        return gradients(model, loss), seen

    assert_same(program)


@with_each_loss
def test_a_late_hook_sees_the_whole_gradient_once(loss):
    def program(model):
        outputs, seen = run(model), []
        value = loss(outputs)
        outputs.register_hook(seen.append)
        return gradients(model, value), seen

    assert_same(program)


def test_late_hooks_change_the_gradient_of_tensors_whose_tokens_and_padding_were_used_apart():
    def program(model):
        hidden = []
        model.layers[0].register_forward_hook(lambda _, __, output: hidden.append(output))
        first = run(model)
        second = run(model) + hidden[0][REAL].mean()  # whose true tensor's graph leads to a piece of the first
        value = of_real(first) + of_real(second)
        hidden[0].retain_grad()
        for tensor in hidden[0], second, second:
            tensor.register_hook(lambda gradient: gradient.clamp(max=0.1) + 0.01)
        return gradients(model, value + of_all(hidden[0]) + of_all(second)), hidden[0].grad

    assert_same(program)


@pytest.mark.parametrize(
    ("loss", "add_hook", "cause"),
    [
        (of_real, lambda outputs: outputs.register_hook(lambda gradient: gradient + 1), "gives the padding"),
        (of_real, lambda outputs: outputs.grad_fn.register_prehook(lambda _: None), "the node"),
        (of_real, lambda outputs: register_multi_grad_hook([outputs], print), "register_multi_grad_hook"),
    ],
)
def test_a_late_hook_that_cannot_see_the_whole_gradient_is_refused(loss, add_hook, cause):
    outputs = run(wavelet.optimize(Encoder()))
    value = loss(outputs)
    add_hook(outputs)
    with pytest.raises(wavelet.LazyTensorError, match=f"{cause}.*model, skip=False.*wavelet run --no-skip"):
        value.backward()


def test_looking_at_the_node_is_no_hook():
    def program(model):
        loss = of_real(outputs := run(model))
        return outputs.grad_fn is None, gradients(model, loss)

    assert_same(program)


@with_each_loss
@pytest.mark.parametrize("dropout", [0.0, 0.3])
def test_attention_weights_that_have_hidden_the_padding_get_its_values_in_their_gradient(loss, dropout):
    def program(model):
        value, weights = loss(run(model)), [layer.weights for layer in model.layers]
        found = grad(value, weights, create_graph=True)
        weights[0].retain_grad()
        return found, gradients(model, value + sum(each.square().sum() for each in found)), weights[0].grad

    assert_same(program, lambda: Encoder(dropout=dropout, is_eager=True), fast_dropout=False)


POOLINGS = {
    "matmul": lambda weights, tokens: weights[:, None] @ tokens,
    "transposed": lambda weights, tokens: tokens.mT @ weights[..., None],
    "einsum": lambda weights, tokens: torch.einsum("bt,btf->bf", weights, tokens),
    "baddbmm": lambda weights, tokens: torch.baddbmm(torch.ones(1), weights[:, None], tokens, alpha=-3),
    "mul": lambda weights, tokens: (tokens * weights[..., None]).sum(1),
}


@pytest.mark.parametrize("pool", POOLINGS.values(), ids=POOLINGS)
@pytest.mark.parametrize("has_16_bits", [False, True])
def test_so_do_the_weights_of_a_pooling(pool, has_16_bits):
    def program(model):
        with torch.autocast("cpu", enabled=has_16_bits):
            tokens = run(model)
            weights = tokens.mean(-1).masked_fill(~REAL, -torch.inf).softmax(-1)
            loss = pool(weights, tokens).add_(1).square().sum()
        return grad(loss, weights, retain_graph=True), gradients(model, loss)

    (cause,) = assert_same(program, tolerance=3e-2 if has_16_bits else 1e-4).replays
    assert "grad" in str(cause)


def test_a_hidden_score_still_has_its_derivative_under_label_smoothing():
    def program(model):
        scores = run(model).sum(-1) + ~REAL * -1e30
        return gradients(
            model, F.cross_entropy(scores, torch.zeros(len(scores), dtype=torch.long), label_smoothing=0.1)
        )

    assert_same(program, replays=True)


def test_a_trained_gate_of_zeros_gets_the_paddings_values():
    def program(model):
        gate = REAL.float().requires_grad_()
        (run(model).sum(-1) * gate).sum().backward()
        return gate.grad

    assert_same(program, replays=True)


def test_stand_ins_send_no_nan_to_a_gradient():
    def program(model):
        outputs = run(model) + torch.arange(11)[:, None]  # or the plain loop's padding would be all alike too
        distances = (outputs - outputs.roll(1, 1)).square().sum(-1).sqrt().log()
        return gradients(model, distances[:, 1:][REAL[:, 1:]].sum())

    assert_same(program, replays=False)


def test_a_batch_without_labels_gives_zeros_and_not_none():
    def program(model):
        return gradients(model, F.cross_entropy(run(model).mT, torch.full_like(LABELS, -100), reduction="sum"))

    assert_same(program, replays=False)
