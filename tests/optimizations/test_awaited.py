"""A deferred layer uses the weights that it had when it was called, however they are replaced afterwards."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.func import functional_call
from torch.nn import functional as F

import wavelet
from tests.support.texts import WORDS, assert_close, gradients, texts

pytestmark = [
    pytest.mark.usefixtures("large_models"),
    pytest.mark.filterwarnings("ignore:the loss writes to a parameter through NumPy"),
]


class Tagger(nn.Module):
    """Its scale is a plain tensor, whose writes nothing else looks for."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.hidden = nn.Embedding(WORDS, 8, padding_idx=0), nn.Linear(8, 8)
        self.head = nn.Linear(8, WORDS)
        self.scale = torch.ones(WORDS)

    def forward(self, ids):
        return self.head(self.hidden(self.words(ids)).tanh()) * self.scale


def by_assignment(tensor, other):
    tensor.data, other.data = other.data, tensor.data


def by_copy(tensor, other):
    old = tensor.data.clone()
    tensor.data.copy_(other)
    other.copy_(old)


def by_numpy(tensor, other):
    first, second = tensor.detach().numpy(), other.numpy()
    first[:], second[:] = second.copy(), first.copy()


def by_set(tensor, other):
    with torch.no_grad():
        old = tensor.detach()
        tensor.set_(other.detach())
        other.set_(old)


def exchanging(swap, name):
    def forward(model, ids, other):
        tensor = model.scale if name == "scale" else model.head.weight
        swap(tensor, other[name])
        scores = model(ids)
        swap(tensor, other[name])
        return scores

    return forward


def with_loaded_state(model, ids, other):
    own = model.head.state_dict(keep_vars=True)
    model.head.load_state_dict({**own, "weight": other["parameter"]}, assign=True)
    scores = model(ids)
    model.head.load_state_dict(own, assign=True)
    return scores


def with_own_scale(model, ids, other):
    scale = torch.ones(WORDS)
    scores = model(ids) * scale
    scale.data.copy_(other["scale"])
    return scores


SWAPS = {
    "copy to its own tensor": with_own_scale,
    "data": exchanging(by_assignment, "weight"),
    "data of a plain tensor": exchanging(by_assignment, "scale"),
    "copy": exchanging(by_copy, "weight"),
    "copy to a plain tensor": exchanging(by_copy, "scale"),
    "numpy": exchanging(by_numpy, "weight"),
    "set": exchanging(by_set, "weight"),
    "swap_tensors": exchanging(torch.utils.swap_tensors, "scale"),
    "load_state_dict": with_loaded_state,
    "functional_call": lambda model, ids, other: functional_call(model, {"head.weight": other["weight"]}, ids),
}
KEEP_SKIPPING = {"data", "data of a plain tensor", "load_state_dict", "functional_call"}


class Swapping:
    """The other weights equal the model's until `differ` is called, so that no first audit sees a difference."""

    def __init__(self, model, swap):
        self.swap = SWAPS[swap]
        self.other = {"weight": model.head.weight.detach().clone(), "scale": model.scale.clone()}
        if swap == "load_state_dict":  # a write that might reach a loose parameter would make the step run once
            self.other["parameter"] = nn.Parameter(self.other["weight"].clone())

    def differ(self):
        for tensor in self.other.values():
            tensor.data.mul_(-2)  # which leaves the versions equal

    def __call__(self, model, batch):
        scores = self.swap(model, batch["ids"], self.other)
        return F.cross_entropy(scores.flatten(0, 1), batch["labels"].flatten())


def two_sides(swap):
    model = Tagger()
    plain = copy.deepcopy(model)
    return model, Swapping(model, swap), plain, Swapping(plain, swap)


@pytest.mark.parametrize("swap", SWAPS)
def test_in_evaluation(swap):
    model, function, plain, plain_function = two_sides(swap)
    with wavelet.Evaluator(model.eval(), function) as evaluator:
        for seed in range(4):
            if seed == 2:
                function.differ()
                plain_function.differ()
            with torch.no_grad():
                torch.testing.assert_close(evaluator(texts(seed)), plain_function(plain, texts(seed)))
    assert evaluator.schedule.computed < 1, evaluator.schedule
    torch.testing.assert_close((model.state_dict(), function.other), (plain.state_dict(), plain_function.other))


@pytest.mark.filterwarnings("ignore::wavelet.ScheduleWarning", "ignore::wavelet.OptionWarning")
@pytest.mark.parametrize("swap", ["copy to its own tensor", "swap_tensors"])
def test_in_a_forward_without_gradients(swap):
    def weighted_by(function, model, batch):
        with torch.no_grad():
            weight = function(model, batch)
        return weight * F.cross_entropy(model(batch["ids"]).flatten(0, 1), batch["labels"].flatten())

    model, function, plain, plain_function = two_sides(swap)
    with wavelet.Wavelet(model, None, partial(weighted_by, function), microbatches=1, skip=True) as engine:
        for seed in range(4):
            if seed == 2:
                function.differ()
                plain_function.differ()
            with torch.no_grad():
                wanted = weighted_by(plain_function, plain, texts(seed))
            assert engine.backward(texts(seed)).loss == pytest.approx(wanted.item(), rel=1e-5)


@pytest.mark.parametrize("swap", [swap for swap in SWAPS if swap not in ("set", "swap_tensors")])
def test_in_training(swap):
    """The plain loop's own backward rejects the two swaps that are left out."""
    model, loss, plain, plain_loss = two_sides(swap)
    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(4):
            if seed == 2:
                loss.differ()
                plain_loss.differ()
            found, wanted = engine.backward(texts(seed)).loss, plain_loss(plain, texts(seed))
            wanted.backward()
            assert found == pytest.approx(wanted.item(), rel=1e-5)
            assert_close(gradients(model), gradients(plain))
            assert engine.schedule.computed < 1 or swap not in KEEP_SKIPPING, engine.schedule
            assert "padding" not in engine.schedule.reason
            assert engine.schedule.microbatches == 1 or not swap.startswith("data")
