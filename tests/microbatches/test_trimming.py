"""Microbatches that do not skip their padding lose it, and nothing else."""

import pytest
import torch
from torch.nn import functional as F

from tests.support.texts import WORDS, Text, assert_plain, classify, logits, next_token, pooled, texts

from .engines import run_all, splitting


def test_encoder_and_decoder_are_both_trimmed():
    from transformers import T5Config, T5ForConditionalGeneration

    torch.manual_seed(0)
    config = T5Config(
        vocab_size=WORDS,
        d_model=16,
        d_kv=8,
        d_ff=16,
        num_layers=1,
        num_heads=2,
        dropout_rate=0.0,
        decoder_start_token_id=0,
    )
    model, widths = T5ForConditionalGeneration(config), []

    def loss(model, batch):
        if not engine.checking:
            widths.append([batch[key].size(1) for key in ("input_ids", "labels")])
        return model(**batch).loss

    source, target = texts(0, longest=30), texts(1, longest=20)
    with splitting(model, loss, skip=False) as engine:
        assert_plain(
            engine,
            model,
            loss,
            {"input_ids": source["ids"], "attention_mask": source["attention_mask"], "labels": target["labels"]},
            path="split trimmed",
        )
    assert (torch.tensor(widths).amin(0) < torch.tensor(widths[-1])).all()


def test_a_target_that_is_longer_than_its_source_keeps_its_tokens():
    def loss(model, batch):
        scores = model(batch["target"], batch["target"] != 0) + pooled(model, batch)[:, None]
        return F.cross_entropy(scores.transpose(1, 2), batch["target"], ignore_index=0)

    first, second = (texts(seed, padding="fixed", longest=20) for seed in range(2))
    for batch in (first, second):
        batch["target"], lengths = batch["ids"].clone(), batch["attention_mask"].sum(1)
        batch["target"][lengths.argmin(), : -1 if batch is second else lengths.min() + 1] = 5
    width = min(each["ids"].size(1) for each in (first, second))
    cut = [
        {key: each[:, :width] if each.dim() > 1 else each for key, each in batch.items()} for batch in (first, second)
    ]
    run_all(Text(), loss, cut, "split trimmed", skip=False)


@pytest.mark.parametrize("padding", ["left", "right"])
def test_features_and_positions_are_verified_to_be_padding(padding):
    def loss(model, batch):
        return classify(model, batch) + (batch["features"].sum((1, 2)) * pooled(model, batch)[:, 0]).mean()

    batches = [texts(seed, padding=padding) for seed in range(2)]
    for batch in batches:
        batch["features"] = torch.randn(*batch["ids"].shape, 2) * batch["attention_mask"][..., None]
        batch["positions"] = torch.arange(batch["ids"].size(1)).expand_as(batch["ids"])
    batches[1]["features"][batches[1]["attention_mask"].sum(1).argmin()] = 1.0
    run_all(Text(positions=False), loss, batches, "split trimmed", skip=False)


def test_noise_under_the_mask_is_not_taken_for_padding():
    def loss(model, batch):
        return classify(model, batch) + (batch["noise"].sum(1) * pooled(model, batch)[:, 0]).mean()

    batch = texts()
    run_all(Text(), loss, [{**batch, "noise": torch.randn(batch["ids"].shape)}], "split", skip=False)


def test_left_padding_keeps_the_column_that_predicts_the_first_token():
    batches = [texts(seed, padding="left") for seed in range(3)]
    run_all(Text(positions=False), next_token, batches, {"split", "split trimmed"}, skip=False)


def test_the_option_keeps_the_padding():
    run_all(Text(), classify, [texts()], "split", skip=False, trim=False)


def test_padding_that_the_check_has_not_seen_is_checked_when_it_comes():
    def reading_padding(model, batch):
        return F.cross_entropy(logits(model, batch).mean(1), batch["classes"])

    for loss, path in (classify, "split trimmed"), (reading_padding, "split"):
        model = Text()
        with splitting(model, loss, skip=False) as engine:
            assert_plain(engine, model, loss, texts(padding="none"), path="split")
            assert_plain(engine, model, loss, texts(), path=path)


def test_silence_at_the_end_of_a_sequence_is_no_padding():
    def loss(model, batch):
        is_real = torch.arange(batch["features"].size(1)) < batch["lengths"][:, None]
        return ((model(batch["features"]).square().sum(2) * is_real).sum(1) / batch["lengths"] ** 0.5).mean()

    torch.manual_seed(0)
    lengths = torch.arange(5, 15)
    features = torch.randn(10, 14, 6) * (torch.arange(14) < lengths[:, None])[..., None]
    silent = features * (torch.arange(14) < 3)[:, None]
    batches = [{"features": each, "lengths": lengths} for each in (features, silent)]
    run_all(torch.nn.Linear(6, 4), loss, batches, "split trimmed", microbatches=2, skip=False)
