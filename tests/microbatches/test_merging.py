"""The outputs of microbatches are put together as those of the whole batch."""

import pytest
import torch
from torch import nn

import wavelet
from tests.support.texts import WORDS, Text, assert_plain, classify, logits, next_token, pooled, texts

from .engines import splitting


def test_outputs_have_the_order_and_shape_of_the_whole_batch():
    def loss(model, batch):
        right = pooled(model, batch).argmax(1) % 2 == batch["classes"] % 2
        scores = logits(model, batch) * batch["attention_mask"][..., None]
        counts = {
            "accuracy": right.float().mean(),
            "right": right.float().sum().item(),
            "tokens": batch["attention_mask"].sum(),
        }
        return {
            "loss": next_token(model, batch),
            "logits": scores,
            "listed": batch["classes"].tolist(),
            "counts": counts,
        }

    model = Text()
    with splitting(model, loss) as engine:
        for seed in range(3):
            step, plain = assert_plain(engine, model, loss, texts(seed), path="split skipping")
            del plain["loss"]
            torch.testing.assert_close(step.outputs, plain)
            assert engine.schedule.trimmed


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=str)
def test_returned_images_have_the_layout_of_the_whole_batch(layout):
    def loss(model, images):
        maps = model(images)
        return {"loss": maps.square().mean(), "maps": maps}

    model, images = nn.Conv2d(3, 4, 3), torch.randn(8, 3, 7, 9).contiguous(memory_format=layout)
    with splitting(model, loss, microbatches=2) as engine:
        merged = engine.backward(images).outputs["maps"]
    assert engine.schedule.microbatches == 2
    torch.testing.assert_close(merged, model(images), check_stride=True)


def test_an_output_that_cannot_be_merged_keeps_the_batch_whole():
    def loss(model, batch):
        return {"loss": classify(model, batch), "median": pooled(model, batch).median()}

    model = Text()
    with splitting(model, loss) as engine:
        step, plain = assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert step.outputs["median"] == plain["median"]
    assert "'median'" in engine.schedule.reason


@pytest.mark.parametrize("padding", ["left", "right", "fixed"])
def test_returned_labels_and_masks_keep_their_fill(padding):
    def loss(model, batch):
        labels, is_padding = batch["labels"], batch["attention_mask"] == 0
        return {"loss": classify(model, batch), "labels": labels, "shifted": labels[:, 1:], "padding": is_padding}

    model = Text(positions=False)
    with splitting(model, loss, skip=False) as engine:
        for seed in range(2):
            step, plain = assert_plain(engine, model, loss, texts(seed, padding=padding), path="split trimmed")
            assert engine.schedule.trimmed
            torch.testing.assert_close({**step.outputs, "loss": plain["loss"]}, plain)


def test_the_output_of_a_language_model_is_split_without_its_cache():
    from transformers import GPT2Config, GPT2LMHeadModel

    def loss(model, batch):
        return model(input_ids=batch["ids"], attention_mask=batch["attention_mask"], labels=batch["labels"])

    model, batch = GPT2LMHeadModel(GPT2Config(vocab_size=WORDS, n_embd=8, n_layer=1, n_head=1)).eval(), texts()
    with splitting(model, loss) as engine:
        step, plain = assert_plain(engine, model, loss, batch, path={"split", "split skipping"})
    assert (len(plain), list(step.outputs)) == (3, ["logits"])
    torch.testing.assert_close(step.outputs["logits"], plain.logits)


@pytest.mark.parametrize("options", [{}, {"skip": False}, {"microbatches": 12}], ids=["skipping", "trimmed", "single"])
@pytest.mark.parametrize("reduce", [torch.sum, torch.mean], ids=["sum", "mean"])
def test_an_output_that_was_zero_at_the_check_is_not_guessed_to_be_a_sum_or_a_mean(reduce, options):
    def loss(model, batch):
        hits = reduce((batch["classes"] < limit).float())
        return {"loss": classify(model, batch), "hits": hits, "logits": logits(model, batch)}

    model, rarest = Text(), int(texts()["classes"].min())
    with splitting(model, loss, **options) as engine:
        for limit in (0, rarest + 1, WORDS):  # noqa: B007
            step, plain = assert_plain(engine, model, loss, texts(), path={"split", "split skipping", "split trimmed"})
            assert float(step.outputs["hits"]) == pytest.approx(float(plain["hits"]))


@pytest.mark.parametrize(
    "metric",
    [lambda hits: hits.float().mean().square(), lambda hits: (hits * torch.arange(1, len(hits) + 1)).max()],
    ids=["square", "max"],
)
def test_an_output_that_was_zero_at_the_check_and_fits_no_rule_is_not_made_up(metric):
    def loss(model, batch):
        return {"loss": classify(model, batch), "metric": metric(batch["classes"] < limit)}

    model, batch, limit = Text(), texts(size=24), 0
    with splitting(model, loss, microbatches=2) as engine:
        engine.backward(batch)
        limit = WORDS // 2
        with pytest.warns(wavelet.ScheduleWarning, match="'metric' cannot be put together"):
            assert engine.backward(batch).outputs["metric"].shape == (2,)
