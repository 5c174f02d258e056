"""Layers pause after replays, and wait until their rows are needed."""

import pytest
import torch

import wavelet

from .models import IDS, MASK, Encoder, assert_same, gradients, of_all, of_real, run


def replaying_steps(model, losses):
    steps = []
    for step, loss in enumerate(losses):
        before = wavelet.savings(model).replays.total()
        loss(run(model))
        steps += [step] * (wavelet.savings(model).replays.total() - before)
    return steps


def test_the_pauses_grow_and_keep_the_kernels():
    model = wavelet.optimize(Encoder(dropout=0.1))
    assert replaying_steps(model, [of_all] * 100) == [0, 1, 10, 43]
    savings = wavelet.savings(model)
    assert savings.kernels["fast attention"] == 200
    assert savings.computed < 1.03


def test_an_occasional_read_starts_no_pause():
    assert replaying_steps(wavelet.optimize(Encoder()), ([of_all] + [of_real] * 4) * 4) == [0, 5, 10, 15]


def test_packing_resumes_when_the_reads_end():
    model = wavelet.optimize(Encoder())
    replaying_steps(model, [of_all] * 2 + [of_real] * 8)
    assert type(run(model)) is not torch.Tensor


def test_reads_in_evaluation_do_not_pause_training():
    model = wavelet.optimize(Encoder())
    with torch.no_grad():
        replaying_steps(model, [of_all] * 3)
        assert type(run(model)) is torch.Tensor
    assert type(run(model)) is not torch.Tensor


def test_packing_begins_again_after_a_layer_that_reads_the_padding():
    def program(model):
        model.layers[0].register_forward_hook(lambda _, __, output: output - output.mean())
        return [gradients(model, of_real(run(model))) for _ in range(6)]

    savings = assert_same(program)
    assert savings.replays.total() == 2
    assert savings.computed < 1


@pytest.mark.parametrize("mask", [MASK, torch.ones_like(MASK)], ids=["padded", "full"])
def test_the_layers_after_the_last_attention_compute_only_what_is_selected(mask):
    def program(model):
        return [gradients(model, model(IDS, mask)[:, 0].square().sum()) for _ in range(3)]

    savings = assert_same(program, replays=False)
    of_all_tokens, of_first_tokens = 2 * 32 * 96 + 32 * 32, 32 * 32 + 32 * 40
    assert savings.multiplications == 3 * (int(mask.sum()) * of_all_tokens + len(mask) * of_first_tokens)


def test_a_long_chain_of_waiting_layers_needs_no_deep_recursion():
    def make():
        return torch.nn.Sequential(*[torch.nn.Linear(8, 8) for _ in range(600)])

    model = wavelet.optimize(make())
    assert model(torch.ones(2, 3, 8))[:, 0].isfinite().all()
    assert not wavelet.savings(model).replays
