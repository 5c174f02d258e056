"""What keeps a backward on the caller's thread, and a weight's gradient with autograd."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.texts import Text, assert_plain, classify, texts
from wavelet.model.graph import Graph
from wavelet.waves.weight_gradients import find_weight_gradients

pytestmark = pytest.mark.usefixtures("large_models")


@pytest.mark.parametrize(
    ("reentrant", "reason"), [(True, "runs Python code"), (False, "backward recomputes")], ids=["function", "hooks"]
)
def test_a_recomputation_does_not_run_beside_a_forward(reentrant, reason):
    """Both would use the random state and the modules at once, which goes wrong only with some timings."""
    model = Text(depth=1, reentrant=reentrant)
    with wavelet.Wavelet(model, None, classify, microbatches=2, skip=False) as engine:
        assert_plain(engine, model, classify, texts(), path="split trimmed")
    assert engine.schedule.waves == 1
    assert reason in engine.schedule.reason


class Layers(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(8, 4)
        self.linear = nn.Linear(4, 4)
        self.convolution = nn.Conv1d(4, 4, 1)


def with_a_scaled_product(model, states):
    return torch.addmm(model.linear.bias, states, model.linear.weight, alpha=3, beta=2)


def with_a_shared_transpose(model, states):
    transposed = model.linear.weight.t()
    return states @ transposed + transposed.sum(0)


def with_a_computed_bias(model, states):
    return F.conv1d(states[..., None], model.convolution.weight, 2 * model.convolution.bias)


USES = {
    "scaled product": with_a_scaled_product,
    "second use of a weight": lambda model, states: model.linear(states) + model.linear.weight.sum(0),
    "second use of a transpose": with_a_shared_transpose,
    "computed bias": with_a_computed_bias,
    "reentrant checkpoint": lambda model, states: checkpoint(model.linear, states, use_reentrant=True),
    "padding index": lambda model, states: states + F.embedding(torch.tensor([0]), model.linear.weight, padding_idx=0),
}


@pytest.mark.parametrize("case", USES)
def test_weight_gradients_are_autograds(case):
    def loss(model, ids):
        return USES[case](model, model.words(ids)).square().mean()

    model = Layers()
    with wavelet.Wavelet(model, None, loss, microbatches=2, skip=False) as engine:
        assert_plain(engine, model, loss, torch.arange(8), path="split")


def looked_up(**options):
    return lambda model: F.embedding(torch.tensor([1, 1]), model.words.weight, **options)


def under_hooks(model):
    with torch.autograd.graph.save_on_cpu():
        return model.linear(torch.ones(2, 4))


def with_a_gradient_hook(model):
    model.linear.weight.register_hook(lambda gradient: 2 * gradient)
    return model.linear(torch.ones(2, 4))


LEFT_TO_AUTOGRAD = {
    "sparse": looked_up(sparse=True),
    "scaled by frequency": looked_up(scale_grad_by_freq=True),
    "saved-tensor hooks": under_hooks,
    "gradient hook": with_a_gradient_hook,
    "complex": lambda model: torch.ones(2, 4, dtype=torch.cfloat) @ nn.Parameter(torch.ones(4, 4, dtype=torch.cfloat)),
}


@pytest.mark.parametrize("case", LEFT_TO_AUTOGRAD)
def test_what_the_direct_kernels_cannot_express_is_left_to_autograd(case):
    assert not find_weight_gradients(Graph(LEFT_TO_AUTOGRAD[case](Layers())))
