"""The kernels for products and attention serve ordinary tensors and rows, and bear all that torch's nodes do."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.processors import WITHOUT_BF16, imitate
from wavelet._utils._torch.copy_on_write import address_of
from wavelet.devices.products import calls, native
from wavelet.model.graph import Graph

from ..models import Encoder, assert_close, assert_same, gradients, of_real, run
from .kernel_calls import by_kernel


@pytest.fixture
def with_kernel(monkeypatch):
    """The kernel for float32 runs on any processor, although it is faster only on some."""
    imitate(monkeypatch, **WITHOUT_BF16)
    monkeypatch.setattr(native, "is_faster_than_torch", lambda: True)
    for name in "MIN_FEATURES", "MIN_TOKENS", "MIN_TRAINED_WORK", "MIN_WEIGHTS":
        monkeypatch.setattr(calls, name, 1)


@pytest.mark.parametrize("skip", [False, True])
@pytest.mark.parametrize(("dtype", "kernel"), [(None, "fast products"), (torch.bfloat16, "widened products")])
def test_two_backwards_and_a_penalty_are_torchs(with_kernel, skip, dtype, kernel):
    def program(model):
        with torch.autocast("cpu", enabled=dtype is not None):
            loss = of_real(run(model).float())
        (of_words,) = torch.autograd.grad(loss, model.words.weight, create_graph=True)
        loss.backward(retain_graph=True)
        return gradients(model, of_words.square().sum())

    savings = assert_same(program, lambda: Encoder(is_eager=True), tolerance=5e-2 if dtype else 1e-4, skip=skip)
    assert savings.kernels[kernel] == 5


def test_the_switch(with_kernel):
    assert "fast products" not in assert_same(lambda model: of_real(run(model)), fast_products=False).kernels


def test_what_the_kernel_would_get_wrong_is_left_to_torch(with_kernel):
    inputs, weight, bias = torch.randn(5, 4), torch.randn(4, 4), torch.randn(4)
    assert by_kernel(F.linear, (inputs, weight)) is not None
    assert by_kernel(F.linear, (inputs, weight), bias=bias) is None
    assert by_kernel(F.linear, (inputs, weight[:, :3])) is None
    assert by_kernel(F.linear, (inputs.double(), weight.double())) is None
    assert by_kernel(F.linear, (inputs.to_sparse(), weight)) is None
    assert by_kernel(torch.addmm, (bias, inputs, weight), alpha=2) is None
    assert by_kernel(torch.addmm, (0.5, bias, inputs, weight)) is None
    with torch.autocast("cpu"):
        assert by_kernel(F.linear, (inputs, weight)).dtype == torch.bfloat16


def test_only_a_users_function_costs_the_second_wave(with_kernel):
    class Own(torch.autograd.Function):
        forward = backward = staticmethod(lambda context, tensor: tensor.clone())

    output = by_kernel(F.linear, (torch.randn(5, 4, requires_grad=True), torch.randn(4, 4)))
    assert Graph(output).python_function == ""
    assert Graph(Own.apply(output)).python_function == "OwnBackward"


def test_a_kernel_does_not_copy_the_weight_that_a_tape_shares(with_kernel):
    model = wavelet.optimize(Encoder(128))
    addresses = list(map(address_of, model.parameters()))
    of_real(outputs := run(model)).backward()
    assert outputs.cell.value is None
    assert list(map(address_of, model.parameters())) == addresses


class Patches(nn.Module):
    """A vision transformer's layer, which has neither tokens nor a mask."""

    def __init__(self):
        super().__init__()
        self.heads, self.head = nn.Linear(16, 48), nn.Linear(16, 4)

    def forward(self, patches, dropout=0.0):
        heads = self.heads(patches).unflatten(-1, (3, 2, 8)).permute(2, 0, 3, 1, 4)
        return self.head(
            F.scaled_dot_product_attention(*heads, is_causal=True, dropout_p=dropout).transpose(1, 2).flatten(2)
        )


def test_a_model_without_tokens_gets_the_kernels(with_kernel):
    def program(model):
        return [gradients(model, model(torch.randn(3, 20, 16))[:, -1].sum()) for _ in range(2)]

    savings = assert_same(program, Patches, replays=False)
    assert (savings.kernels["fast products"], savings.kernels["fast attention"]) == (4, 2)


class Attending(nn.Module):
    def forward(self, *args, **options):
        return F.scaled_dot_product_attention(*args, **options)


@pytest.mark.parametrize("dropout", [0.0, 0.5])
def test_attention_has_the_strides_of_torchs(with_kernel, dropout):
    model, heads = wavelet.optimize(Attending()), torch.randn(2, 12, 3, 8).transpose(1, 2)
    found = model(heads, heads, heads, is_causal=True, dropout_p=dropout)
    assert found.stride() == Attending()(heads, heads, heads, is_causal=True, dropout_p=dropout).stride()
    assert wavelet.savings(model).kernels["fast attention"] == 1


def test_a_mask_that_is_written_between_two_calls_and_before_the_backward(with_kernel):
    class Twice(nn.Module):
        def forward(self, heads, mask):
            first = F.scaled_dot_product_attention(heads, heads, heads, mask)
            mask.data[..., 1] = False
            second = F.scaled_dot_product_attention(first, heads, heads, mask)
            mask.fill_(False)
            return second

    heads, mask = torch.randn(2, 2, 20, 8, requires_grad=True), (torch.arange(20) < 6) & (torch.arange(20) != 3)
    model = wavelet.optimize(Twice())
    results = [
        torch.autograd.grad(twice(heads, copy.deepcopy(mask)[None]).sin().sum(), heads) for twice in (model, Twice())
    ]
    assert_close(*results)
    assert wavelet.savings(model).kernels["fast attention"] == 2
