"""A budget is kept or refused, and gives the plain loop's gradient, for unusual batches, weights and losses."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import WORDS, Text, assert_plain, classify, next_token, pooled, texts

from .test_choices import MIB, peak  # noqa: F401


@pytest.mark.parametrize("as_text", [lambda ids: "".join(chr(ord("a") + each) for each in ids), list])
def test_a_loss_that_tokenizes_stays_within_it_when_the_texts_grow(peak, as_text):  # noqa: F811
    def loss(model, batch):
        ids = torch.tensor(
            [[ord(each) - ord("a") if isinstance(each, str) else each for each in row] for row in batch["texts"]]
        )
        return classify(model, {"ids": ids, "attention_mask": torch.ones_like(ids), "classes": batch["classes"]})

    model = Text(width=32)
    with wavelet.Wavelet(model, None, loss, budget=2 * MIB) as engine:
        for length in (4, 100):
            rows = torch.randint(1, WORDS, (32, length)).tolist()
            engine.backward({"texts": list(map(as_text, rows)), "classes": torch.randint(WORDS, (32,))})
    assert peak() <= 2 * MIB
    assert engine.schedule.microbatches > 4


class Quantized(torch.Tensor):
    """Wraps integers and a scale, and has only the operators that a linear layer needs, as torchao's weights do."""

    def __new__(cls, integers, scale):
        wrapper = torch.Tensor._make_wrapper_subclass(cls, integers.shape, dtype=scale.dtype)
        wrapper.integers, wrapper.scale = integers, scale
        return wrapper

    def __tensor_flatten__(self):
        return ["integers", "scale"], None

    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        if func is F.linear:
            return F.linear(args[0], args[1].integers * args[1].scale, *args[2:])
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        if func is not torch.ops.aten.detach.default:
            raise NotImplementedError(func)
        return cls(args[0].integers, args[0].scale)


def test_quantized_weights_count_with_their_real_size():
    def loss(model, batch):
        return model(batch).square().mean()

    model = nn.Sequential(nn.Linear(64, 64, bias=False), nn.Linear(64, 1, bias=False))
    weight = Quantized(torch.randint(-9, 9, (64, 64), dtype=torch.int8), torch.tensor(0.01))
    model[0].weight = nn.Parameter(weight, requires_grad=False)
    with wavelet.Wavelet(model, None, loss, budget=8 * MIB) as engine:
        assert_plain(engine, model, loss, torch.randn(16, 64), path="whole")
    assert engine.plan.profile.parameter_bytes == 64 * 64 + 4 + 64 * 4


def test_the_history_of_lbfgs_counts_before_it_exists():
    def train(history_size):
        model = Text(width=32)
        optimizer = torch.optim.LBFGS(model.parameters(), max_iter=2, history_size=history_size)
        with wavelet.Wavelet(model, optimizer, classify, budget=4 * MIB) as engine:
            return engine.step(texts()).loss

    assert train(history_size=3) == pytest.approx(classify(Text(width=32), texts()).item())
    with pytest.raises(wavelet.BudgetError, match="optimizer state take"):
        train(history_size=100)


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.text = Text(width=32, depth=3)

    def forward(self, batch):
        return pooled(self.text, batch)


class Mixup(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = Encoder()

    def forward(self, batch, weight):
        features = self.encoder(batch)
        return weight * features + (1 - weight) * features[(torch.arange(len(features)) + 1) % len(features)]


def test_the_check_keeps_it_although_the_scores_of_long_texts_grow_with_the_square(peak):  # noqa: F811
    model, batch = Text(width=32, dropout=0.1), texts(0, 24, longest=120)  # its attention writes the scores out
    with wavelet.Wavelet(model, None, next_token, budget=3 * MIB) as engine:
        engine.backward(batch)
    assert peak() <= 3 * MIB


def test_blocks_inside_the_users_own_checkpoints_are_not_recomputed_twice():
    model, batch = Text(width=32, depth=4, reentrant=False), texts(size=48, longest=30)
    with (
        wavelet.Wavelet(model, None, classify, budget=MIB, microbatches=1) as engine,
        pytest.raises(wavelet.BudgetError, match="4 blocks recomputed"),
    ):
        engine.backward(batch)
