"""A kernel that has left all calls to torch gives the cause that it has met, in later batches too."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn
from torch.autograd.graph import save_on_cpu
from torch.nn import functional as F

import wavelet
from tests.optimizations.kernels.convolutional.networks import Network, classify, images
from tests.support.texts import WORDS, texts


def causes(model, loss, batch, name, **options):
    """Return the causes of one optimization in three batches, of which the later ones need not be intercepted."""
    found = []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for _ in range(3):
            engine.backward(batch)
            found += [entry.cause for entry in engine.schedule.optimizations if entry.name == name]
    assert len(found) == 3
    return found


@pytest.mark.filterwarnings("ignore:this processor has no units")
@pytest.mark.parametrize(
    ("name", "around", "conversion", "expected"),
    [
        ("channels-last", save_on_cpu, {}, "saved-tensor hooks"),
        ("fast convolutions", save_on_cpu, {}, "saved-tensor hooks"),
        ("channels-last", torch.autograd.forward_ad.dual_level, {}, "forward-mode derivatives"),
        ("channels-last", nullcontext, {"dtype": torch.float64}, "only in float32"),
        ("fast convolutions", partial(torch.autocast, "cpu"), {}, "in 16 bits"),
        ("channels-last", nullcontext, {"memory_format": torch.channels_last}, "channels-last already"),
    ],
)
def test_an_image_kernel_names_its_cause(name, around, conversion, expected):
    def loss(model, batch):
        with around():
            return classify(model, batch)

    batch = images()
    batch["pixel_values"] = batch["pixel_values"].to(**conversion)
    for cause in causes(Network().to(**conversion), loss, batch, name):
        assert expected in cause


def by_module(layer, hidden, is_real):
    return layer(hidden, hidden, hidden, key_padding_mask=~is_real, need_weights=False)[0]


def written_out(layer, hidden, is_real):
    return (hidden @ hidden.mT).masked_fill(~is_real[:, None], -torch.inf).softmax(-1) @ hidden


def without_heads(layer, hidden, is_real):
    return F.scaled_dot_product_attention(hidden, hidden, hidden, is_real[:, None])


def with_dropout(layer, hidden, is_real):
    return F.scaled_dot_product_attention(*[hidden[:, None]] * 3, is_real[:, None, None], dropout_p=0.1)[:, 0]


@pytest.mark.parametrize(
    ("attend", "expected"),
    [
        (by_module, "does not support nn.MultiheadAttention"),
        (written_out, "does not call scaled_dot_product_attention"),
        (without_heads, "only for (samples, heads, tokens, features)"),
        (with_dropout, "needs the fast dropout"),
    ],
)
def test_the_fast_attention_names_its_cause(attend, expected):
    def loss(model, batch):
        table, layer, head = model
        hidden = attend(layer, table(batch["ids"]), batch["attention_mask"].bool())
        return F.cross_entropy(head(hidden)[:, 0], batch["classes"])

    torch.manual_seed(0)
    model = nn.ModuleList([nn.Embedding(WORDS, 8), nn.MultiheadAttention(8, 2, batch_first=True), nn.Linear(8, WORDS)])
    for cause in causes(model, loss, texts(), "fast attention", fast_dropout=False):
        assert expected in cause
