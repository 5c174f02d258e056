"""A single odd batch, after the first audits have passed, gets the plain loop's gradient."""

import pytest
import torch
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, assert_plain, logits, next_token, pooled, texts

ANY_PATH = {"whole", "whole skipping", "whole trimmed", "split", "split skipping", "split trimmed"}
pytestmark = pytest.mark.filterwarnings("ignore::wavelet.ScheduleWarning")  # that a feature is given up


def with_empty_texts(batch, count):
    batch = {name: field.clone() for name, field in batch.items()}
    batch["ids"][-count:] = batch["attention_mask"][-count:] = 0
    batch["labels"][-count:] = -100
    return batch


def attention_pooling(model, batch):
    """A softmax over nothing but hidden tokens is even, so an empty text gets the mean over its padding."""
    hidden = logits(model["encoder"], batch)
    weights = hidden.mean(-1).masked_fill(batch["attention_mask"] == 0, -1e9).softmax(1)
    return F.cross_entropy(model["head"]((weights[..., None] * hidden).sum(1)), batch["classes"])


@pytest.mark.parametrize("padding", ["right", "left"])
def test_an_empty_text_is_audited_although_a_frozen_encoder_shows_no_gradient_at_its_padding(padding):
    encoder = Text(depth=1, positions=padding == "right").requires_grad_(False)
    model = torch.nn.ModuleDict({"encoder": encoder, "head": torch.nn.Linear(23, 23)})
    batch = texts(padding=padding)
    with wavelet.Wavelet(model, None, attention_pooling) as engine:
        for _ in range(2):
            assert_plain(engine, model, attention_pooling, batch, path={"split skipping", "split trimmed"})
        assert engine.schedule.audit.batch == 0
        assert_plain(engine, model, attention_pooling, with_empty_texts(batch, 1), path=ANY_PATH)
        assert engine.schedule.audit.batch == 2


@pytest.mark.parametrize("padding", ["right", "left"])
@pytest.mark.parametrize("count", [6, 11])
@pytest.mark.parametrize("is_first", [False, True])
def test_a_microbatch_of_empty_texts_does_not_raise(padding, count, is_first):
    model, batch = Text(depth=1, positions=padding == "right"), texts(padding=padding)
    with wavelet.Wavelet(model, None, next_token) as engine:
        if not is_first:
            assert_plain(engine, model, next_token, batch, path="split skipping")
        assert_plain(engine, model, next_token, with_empty_texts(batch, count), path=ANY_PATH)


@pytest.mark.parametrize(
    "last", [lambda field: field[:, -16:], lambda field: field[..., -16:]], ids=["dim", "ellipsis"]
)
def test_a_slice_is_audited_when_it_first_cuts(last):
    """It takes the last columns of the padded batch, and those of a trimmed microbatch hold other tokens."""

    def loss(model, batch):
        window = {"ids": last(batch["ids"]), "attention_mask": last(batch["attention_mask"])}
        mask = window["attention_mask"][..., None]
        return F.cross_entropy((logits(model, window) * mask).sum(1), batch["classes"])

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(2):
            assert_plain(engine, model, loss, texts(seed, longest=14), path="split skipping")
        assert engine.schedule.audit.batch == 0
        assert_plain(engine, model, loss, texts(2, longest=20), path=ANY_PATH)
        assert engine.schedule.audit.batch == 2


def test_a_slice_that_always_cuts_or_never_does_causes_no_audit():
    def loss(model, batch):
        return F.cross_entropy(pooled(model, batch)[:, :100][:, 1:], batch["classes"].clamp(max=21))

    model = Text(depth=1)
    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(3):
            assert_plain(engine, model, loss, texts(seed), path="split skipping")
    assert engine.schedule.audit.batch == 0
