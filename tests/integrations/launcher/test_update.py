"""The launcher's update against that of the same optimizer without the patch."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import Adam, AdamW

import wavelet
from wavelet.integrations.launcher import update


def train(make_optimizer, context, prepare=lambda model: model):
    """Return the weights, the optimizer's state, and whether the fused kernel has run."""
    torch.manual_seed(0)
    model = prepare(nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 1)))
    optimizer, inputs = make_optimizer(model.parameters()), torch.randn(4, 5, dtype=model[0].weight.dtype)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)

    def closure():
        optimizer.zero_grad()
        model(inputs).abs().sum().backward()

    with context(), torch.profiler.profile() as profile:
        for _ in range(3):
            optimizer.step(closure)
            scheduler.step()
    return model.state_dict(), optimizer.state_dict(), any("_fused_adam" in event.name for event in profile.events())


def is_fused_with_the_same_result(make_optimizer, **options):
    weights, state, _ = train(make_optimizer, nullcontext, **options)
    our_weights, our_state, is_fused = train(make_optimizer, wavelet.patch, **options)
    torch.testing.assert_close((our_weights, our_state["state"]), (weights, state["state"]))
    assert our_state["param_groups"] == state["param_groups"]
    return is_fused


class Subclass(Adam):
    def step(self, closure=None):
        return super().step(closure)


@pytest.mark.parametrize(
    "make_optimizer",
    [AdamW, partial(Adam, weight_decay=0.1), partial(AdamW, amsgrad=True, maximize=True), Subclass],
    ids=["AdamW", "Adam", "its options", "a subclass"],
)
def test_adam_is_fused_and_its_saved_state_is_the_scripts(make_optimizer):
    assert is_fused_with_the_same_result(make_optimizer)


@pytest.mark.parametrize("options", [{"foreach": False}, {"foreach": True}, {"fused": False}, {"lr": 0.1}], ids=str)
def test_a_kernel_that_the_script_has_chosen_or_a_tensor_as_its_rate_stays(options):
    def make_optimizer(weights):
        return Adam(
            weights, **{name: torch.tensor(value) if name == "lr" else value for name, value in options.items()}
        )

    assert not is_fused_with_the_same_result(make_optimizer)


def test_complex_weights_and_those_with_gaps_keep_torchs_loop():
    def with_gaps(model):
        model[0].weight = nn.Parameter(torch.randn(7, 10)[:, ::2])
        return model

    def as_complex(model):
        for layer in model[::2]:
            layer.weight, layer.bias = (nn.Parameter(weight.cfloat()) for weight in (layer.weight, layer.bias))
        return model

    def only_that_weight(weights):
        return Adam([next(weights)])

    assert not is_fused_with_the_same_result(only_that_weight, prepare=with_gaps)
    assert is_fused_with_the_same_result(Adam, prepare=with_gaps)  # the other weights get the kernel
    assert not is_fused_with_the_same_result(Adam, prepare=as_complex)


def test_weights_in_float16_keep_the_loop_whose_second_moment_underflows():
    assert not is_fused_with_the_same_result(partial(Adam, eps=1e-4), prepare=nn.Module.half)


def test_a_backward_through_updated_weights_still_raises():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    with wavelet.patch():
        loss = model(torch.ones(1, 2))
        loss.backward(retain_graph=True)
        Adam(model.parameters()).step()
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            loss.backward()


def train_table(make_optimizer, context):
    """Return the weights and the optimizer's state after steps in which new rows keep coming."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(2**14, 256), nn.Linear(256, 1))
    optimizer = make_optimizer(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    with context():
        for number in range(4):
            model(torch.arange(number, number + 9) * 7).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    return model.state_dict(), optimizer.state_dict()


@pytest.mark.parametrize(
    ("make_optimizer", "expected_rows"),
    [
        (AdamW, [9, 10, 11, 12]),
        (partial(AdamW, fused=True, amsgrad=True, maximize=True), [9, 10, 11, 12]),
        (Adam, [9, 10, 11, 12]),
        (partial(Adam, weight_decay=0.1), []),
    ],
    ids=["AdamW", "fused by the script", "Adam", "coupled decay"],
)
def test_a_large_table_is_updated_on_its_used_rows_with_the_fused_kernels_bits(
    monkeypatch, make_optimizer, expected_rows
):
    num_rows = []
    write_step = update.write_step
    monkeypatch.setattr(update, "write_step", lambda *args: (num_rows.append(len(args[1])), write_step(*args)))
    weights, state = train_table(partial(make_optimizer, fused=True), nullcontext)
    our_weights, our_state = train_table(make_optimizer, wavelet.patch)
    torch.testing.assert_close((our_weights, our_state["state"]), (weights, state["state"]), rtol=0, atol=0)
    assert num_rows == expected_rows


def test_the_pages_of_a_large_tables_two_moments_are_released_once(monkeypatch):
    shapes = []
    release = update.release_as_zeros_
    monkeypatch.setattr(update, "release_as_zeros_", lambda moment: shapes.append(release(moment).shape))
    train_table(AdamW, wavelet.patch)
    assert shapes == [(2**14, 256)] * 2
