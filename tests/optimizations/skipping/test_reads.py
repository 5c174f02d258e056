"""Reads of the padding that no gradient shows, because the encoder is frozen."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.padding import padding_of
from tests.support.texts import WORDS, Text, assert_plain, logits, pooled, texts

from .test_skipping import WHOLE

SELECTIONS = {
    "deferred": lambda states, position: states[torch.arange(len(states)), position],
    "computed": lambda states, position: states.sin()[:, position],
    "gather": lambda states, position: states.gather(1, torch.full((len(states), 1, WORDS), position))[:, 0],
    "take_along_dim": lambda states, position: states.take_along_dim(torch.tensor([[[position]]]), dim=1)[:, 0],
    "index_select": lambda states, position: torch.index_select(states, 1, torch.tensor([position]))[:, 0],
    "select": lambda states, position: states.select(1, position),
}


def probe():
    return nn.ModuleDict({"frozen": Text().requires_grad_(False), "head": nn.Linear(WORDS, WORDS)})


@pytest.mark.parametrize("how", SELECTIONS)
def test_selecting_a_padded_position_computes_all_tokens(how):
    def loss(model, batch):
        features = SELECTIONS[how](logits(model["frozen"], batch), position)
        return F.cross_entropy(model["head"](features), batch["classes"])

    model = probe()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        position = 2  # which every text has
        assert_plain(engine, model, loss, texts(), path="whole skipping")
        position = 10
        assert_plain(engine, model, loss, texts(), path="whole")
    assert "the result needs activations that would be skipped" in engine.schedule.reason


def test_one_samples_padded_position_computes_all_tokens():
    def loss(model, batch):
        features = logits(model["frozen"], batch)[torch.arange(len(batch["marker"])), batch["marker"]]
        return F.cross_entropy(model["head"](features), batch["classes"])

    model, last = probe(), texts()["attention_mask"].sum(1) - 1
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, {**texts(), "marker": last}, path="whole skipping")
        last[last.argmin()] += 1
        assert_plain(engine, model, loss, {**texts(), "marker": last}, path="whole")


def test_a_scan_over_all_positions_still_skips():
    def loss(model, batch):
        states, state = logits(model, batch), 0
        for position, is_real in enumerate(batch["attention_mask"].T):
            state = state + is_real[:, None] * states[:, position]
        return F.cross_entropy(state, batch["classes"])

    model = Text()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")


def additive(allowed):
    return torch.zeros(allowed.shape).masked_fill(~allowed, -1e4)


def for_each_query(real):
    return (real[:, None, :] | ~real[:, :, None])[:, None]  # padded queries see everything, which is harmless


MASKS = {  # the side of the padding, and the arguments that hide it and that do not
    "keys": ("right", lambda real: {"attn_mask": real[:, None, None]}, lambda _: {}),
    "additive": (
        "right",
        lambda real: {"attn_mask": additive(real[:, None, None])},
        lambda real: {"attn_mask": additive(real[:1, None, None] | True)},
    ),
    "queries and keys": (
        "right",
        lambda real: {"attn_mask": for_each_query(real)},
        lambda real: {"attn_mask": for_each_query(real.roll(1, 0))},
    ),
    "causal": ("right", lambda _: {"is_causal": True}, lambda _: {"is_causal": False}),
    "causal after padding": ("left", lambda real: {"attn_mask": real[:, None, None]}, lambda _: {"is_causal": True}),
}


@pytest.mark.parametrize("case", MASKS)
@pytest.mark.without_audits(
    "the verification must notice it, and an audit would come first", cases=["queries and keys"]
)
def test_attention_that_begins_to_see_the_padding_computes_all_tokens(case):
    side, hiding, showing = MASKS[case]

    def loss(model, batch):
        real = batch["attention_mask"].bool()
        states = logits(model["frozen"], batch)[:, None]
        first = F.scaled_dot_product_attention(states, states, states, **hiding(real))
        second = F.scaled_dot_product_attention(first, first, first, **arguments(real))
        return F.cross_entropy(model["head"]((second[:, 0] * real[..., None]).sum(1)), batch["classes"])

    model = probe()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        arguments = hiding
        assert_plain(engine, model, loss, texts(padding=side), path="whole skipping")
        arguments = showing
        assert_plain(engine, model, loss, texts(padding=side), path="whole")


@pytest.mark.parametrize("passages_have_types", [True, False])
def test_a_tower_without_padding_does_not_get_that_of_the_other(passages_have_types):
    queries, passages = texts(1, padding="fixed", longest=11), texts(2, padding="none")
    types = torch.zeros_like(passages["ids"])
    assert queries["ids"].shape == types.shape
    batch = {
        "query": {"ids": queries["ids"], "attention_mask": queries["attention_mask"], "types": types},
        "passage": {"ids": passages["ids"], "attention_mask": passages["attention_mask"]},
    }
    if passages_have_types:
        batch["passage"]["types"] = types.clone()
    padding = padding_of(batch)
    assert len(padding.layout_of(queries["ids"], WORDS).skipped)
    assert not len(padding.layout_of(types.clone(), 2).skipped)


def test_a_text_that_ends_with_the_padding_id_of_another_encoding_keeps_that_token():
    def loss(model, batch):
        queries, passages = pooled(model["query"], batch["query"]), model["passage"](batch["passage"]["ids"])
        return F.cross_entropy(queries @ passages.mean(1).T, torch.arange(len(queries)))

    def batch_of(last_id):
        passages = texts(2, padding="none", longest=9)
        passages["ids"][::2, -1] = last_id
        return {"query": texts(), "passage": {name: passages[name] for name in ("ids", "attention_mask")}}

    frozen = nn.Sequential(nn.Embedding(WORDS, 8), nn.Linear(8, WORDS)).requires_grad_(False)
    model = nn.ModuleDict({"query": Text(), "passage": frozen})
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for last_id in (1, 0):
            assert_plain(engine, model, loss, batch_of(last_id), path="whole skipping")
