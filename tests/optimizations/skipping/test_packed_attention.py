"""Tokens stay packed from the linear layers through attention, and are unpacked for whatever needs their positions."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.compilers import has_kernels
from tests.support.texts import WORDS, assert_close, assert_plain, gradients, logits
from tests.support.texts import texts as any_texts
from wavelet.batch.layouts import Layout
from wavelet.decisions.refusal import Feature
from wavelet.devices.dropout import Mask
from wavelet.optimizations.kernels.attention import FastAttention
from wavelet.optimizations.ledger import Ledger
from wavelet.optimizations.skipping.rows import TokenRows

PACKED = "packed attention"
WIDTH, HEAD_SIZE = 16, 4
pytestmark = pytest.mark.skipif(not has_kernels(), reason="only the compiled kernel takes packed rows")


def texts(seed=0, **options):
    """No two begin alike, since shared prefixes are unpacked for attention."""
    batch = any_texts(seed, **options)
    is_first = (batch["attention_mask"].cumsum(1) == 1) & batch["attention_mask"].bool()
    batch["ids"][is_first] = torch.arange(1, len(is_first) + 1)
    return batch


def next_token(model, batch):
    targets = F.pad(batch["labels"][:, 1:], (0, 1), value=-100)
    return F.cross_entropy(logits(model, batch).view(-1, WORDS), targets.flatten())


def split_heads(tensor):
    return tensor.view(*tensor.shape[:2], -1, HEAD_SIZE).transpose(1, 2)


def angles(heads):
    return torch.arange(heads.size(2))[:, None] * torch.linspace(0.1, 1, heads.size(3))


def rotated(layer, heads):
    first, second = heads[..., : heads.size(3) // 2], heads[..., heads.size(3) // 2 :]
    return heads * angles(heads).cos() + torch.cat((-second, first), -1) * angles(heads).sin()[None, None]


def rotated_in_pairs(layer, heads):
    swapped = torch.stack((-heads[..., 1::2], heads[..., ::2]), dim=-1).flatten(-2)
    return heads * angles(heads).cos() + swapped * angles(heads).sin()


def partly_rotated(layer, heads):
    first, rest = heads.split([2, 2], dim=-1)
    return torch.cat([rotated(layer, first), rest], dim=-1)


def repeated(layer, heads):
    samples, _, positions, size = heads.shape
    return heads[:, :2, None].expand(samples, 2, 2, positions, size).reshape(samples, 4, positions, size)


def scaled_for_each_sample(layer, heads):
    return heads * torch.linspace(1, 2, len(heads)).view(-1, 1, 1, 1)


KEEP_PACKED = {
    "nothing": lambda layer, heads: heads,
    "rotary": rotated,
    "rotary in pairs": rotated_in_pairs,
    "partial rotary": partly_rotated,
    "norm": lambda layer, heads: layer.head_norm(heads),
    "written-out norm": lambda layer, heads: heads * torch.rsqrt(heads.float().pow(2).mean(-1, keepdim=True) + 1),
    "trained scale": lambda layer, heads: heads * layer.scales,
    "scale for each sample": scaled_for_each_sample,
    "repeated groups": repeated,
    "empty cache": lambda layer, heads: torch.cat([torch.tensor([]), heads], dim=-2),
    "casts": lambda layer, heads: heads.to(torch.float64).type_as(layer.scales).contiguous(),
}


def written_in_place(layer, heads):
    heads[..., 0] *= 2
    return heads


def stopped_view(layer, heads):
    with torch.no_grad():
        constant = heads[..., :]
    return heads + constant.detach()


def with_running_sum(layer, heads):
    return heads + heads.transpose(2, 3).cumsum(-1).transpose(2, 3) / 9


NEED_POSITIONS = {
    "previous token": lambda layer, heads: heads + F.pad(heads[:, :, :-1], (0, 0, 1, 0)),
    "running sum": with_running_sum,
    "write": written_in_place,
    "view without gradients": stopped_view,
    "strides": lambda layer, heads: heads * (1 if heads.is_contiguous() else 2),
}


class Layer(nn.Module):
    def __init__(self, change):
        super().__init__()
        self.projection, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.head_norm, self.scales = nn.LayerNorm(HEAD_SIZE), nn.Parameter(torch.rand(4, 1, HEAD_SIZE))
        self.change = change

    def heads(self, x):
        query, key, value = map(split_heads, self.projection(x).split(WIDTH, dim=2))
        return self.change(self, query.clone() if self.change is written_in_place else query), key, value

    def forward(self, x, mask):
        attended = F.scaled_dot_product_attention(*self.heads(x), mask)
        return x + self.out(attended.transpose(1, 2).reshape(x.shape)).tanh()


class Decoder(nn.Module):
    def __init__(self, change=KEEP_PACKED["nothing"], *, kind=Layer, call=lambda layer, *inputs: layer(*inputs)):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS)
        self.layers = nn.ModuleList(kind(change) for _ in range(2))
        self.call = call

    def mask_of(self, real):
        return real[:, None, None] & torch.ones(real.size(1), real.size(1), dtype=torch.bool).tril()

    def forward(self, ids, attention_mask):
        x, mask = self.words(ids), self.mask_of(attention_mask.bool())
        for layer in self.layers:
            x = self.call(layer, x, mask)
        return self.head(x)


def engine_for(model, **options):
    return wavelet.Wavelet(model, None, next_token, **{"microbatches": 1, "skip": True, **options})


def real_labels(batch):
    """With padding on the left, the first token would be predicted from that."""
    batch["labels"][batch["attention_mask"].cumsum(1) <= 1] = -100
    return batch


@pytest.mark.parametrize("case", KEEP_PACKED)
def test_nothing_is_unpacked(case, monkeypatch):
    model = Decoder(KEEP_PACKED[case])
    with engine_for(model) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole skipping")
        monkeypatch.delattr(TokenRows, "unpacked")
        assert_plain(engine, model, next_token, texts(), path="whole skipping")
    assert PACKED in engine.schedule.rewritten


@pytest.mark.parametrize("case", NEED_POSITIONS)
def test_an_operator_that_needs_positions_gets_the_tensor(case):
    model = Decoder(NEED_POSITIONS[case])
    with engine_for(model) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole skipping")
    assert PACKED not in engine.schedule.rewritten


@pytest.mark.parametrize(
    ("call", "options", "padding", "path"),
    [
        (nn.Module.__call__, {}, "left", "whole skipping"),
        (nn.Module.__call__, {"microbatches": 2}, "right", "split skipping"),
        (partial(checkpoint, use_reentrant=False), {}, "right", "whole skipping"),
        (partial(checkpoint, use_reentrant=True), {}, "right", "whole skipping"),
    ],
    ids=["left padding", "microbatches", "checkpoint", "reentrant checkpoint"],
)
def test_it_runs_beside_the_other_features(call, options, padding, path):
    model = Decoder(rotated, call=call)
    with engine_for(model, **options) as engine:
        assert_plain(engine, model, next_token, real_labels(texts(size=4, padding=padding)), path=path)
    assert PACKED in engine.schedule.rewritten


class WritesBase(Layer):
    def heads(self, x):
        projected = self.projection(x) * 1
        query, key, value = (split_heads(projected[..., start : start + WIDTH]) for start in range(0, 3 * WIDTH, WIDTH))
        doubled = key * 2
        projected.mul_(3)  # this reaches the views, and not the product
        return query, doubled, value


def test_a_write_to_the_base_reaches_its_views_alone():
    model = Decoder(kind=WritesBase)
    with engine_for(model, audit=1) as engine:
        assert_plain(engine, model, next_token, texts(), path="whole skipping")


def later(model, change):
    """Return the gradients of the engine and of the plain loop for a batch after the audits, and after a change."""
    with engine_for(model) as engine:
        engine.backward(texts())
        assert PACKED in engine.schedule.rewritten
        model.zero_grad()
        change()
        engine.backward(texts())
    found = gradients(model)
    next_token(model, texts()).backward()
    return found, gradients(model), engine.schedule


def test_a_factor_that_is_written_before_attention_costs_only_the_packing():
    factors = [1.0]

    def scaled_and_written(layer, heads):
        factor = torch.ones(heads.size(2), 1)
        result = heads + factor
        (factor if factors[0] != 1 else torch.ones(1)).mul_(factors[0])
        return result

    found, wanted, schedule = later(Decoder(scaled_and_written), lambda: factors.insert(0, 5.0))
    assert_close(found, wanted)
    assert (schedule.computed < 1, PACKED in schedule.rewritten) == (True, False)


def test_padding_between_the_visible_keys_is_never_read():
    """A range would hold the skipped keys, which have no row."""
    real = torch.tensor([[1] * 12, [1, 1, *[0] * 8, 1, 1]]).bool()
    layout = Layout(real, WORDS)
    query = torch.randn(2, 1, 12, HEAD_SIZE)
    attention = FastAttention(Ledger({Feature.FAST_ATTENTION, Feature.DROPOUT}))
    call = query, query, query, real[:, None, None], 0.1
    rows = [query.transpose(1, 2)[real]] * 3
    assert attention.attend_packed(call, {}, (layout, layout), lambda: rows, Mask.draw) is None


def test_a_mask_that_begins_to_show_the_padding_is_not_taken_packed():
    model = Decoder()
    is_hidden = torch.tensor(True)
    model.mask_of = lambda real: (real | ~is_hidden)[:, None, None]
    found, wanted, schedule = later(model, lambda: is_hidden.fill_(False))
    assert_close(found, wanted)
    assert PACKED not in schedule.rewritten
