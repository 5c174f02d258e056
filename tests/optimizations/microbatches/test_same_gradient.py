"""Whatever the loss and the batch, the gradient is that of the unsplit plain loop."""

import random
from collections import namedtuple
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.models import assert_same, trained_weights
from tests.support.texts import (
    WITHDRAWN,
    WORDS,
    Text,
    assert_close,
    assert_plain,
    classify,
    logits,
    next_token,
    pooled,
    texts,
)
from tests.support.torch_versions import TICK_TOCK


def contrastive(model, batch):
    features = F.normalize(pooled(model, batch))
    return F.cross_entropy(features @ features.T, torch.arange(len(features)))


def preference(model, batch):
    """As DPO at its start: log 2 for any pairing."""
    scores = pooled(model, batch)[:, 1]
    ratios, half = scores - scores.detach(), len(scores) // 2
    return -F.logsigmoid(ratios[:half] - ratios[-half:]).mean()


def masked_mean(model, batch):
    return (logits(model, batch).square().mean(-1) * batch["attention_mask"]).sum() / batch["attention_mask"].sum()


def own_weight(model, batch):
    weights = batch["classes"] + 0.5
    return {"loss": (classify(model, batch, reduction="none") * weights).sum() / weights.sum(), "weight": weights.sum()}


TRIMMED = {
    "samples": classify,
    "class weights": partial(classify, weight=torch.linspace(0.1, 3, WORDS)),
    "tokens": next_token,
    "sum": partial(next_token, reduction="sum"),
    "masked mean": masked_mean,
    "own weight": own_weight,
    "penalty": lambda model, batch: next_token(model, batch) + model.words.weight.square().mean(),
}
UNTRIMMED = {
    "mean over padding": lambda model, batch: next_token(model, batch, "none").mean(),
    "last column": lambda model, batch: F.cross_entropy(logits(model, batch)[:, -1], batch["classes"]),
}
WHOLE = {
    "contrastive": contrastive,
    "preference": preference,
    "root": lambda model, batch: masked_mean(model, batch).sqrt(),
    "two means": lambda model, batch: classify(model, batch) + next_token(model, batch),
    "hardest": lambda model, batch: classify(model, batch, reduction="none").max(),
    "only in training": lambda model, batch: contrastive(model, batch) if model.training else classify(model, batch),
}
LOSSES = TRIMMED | UNTRIMMED | WHOLE
Named = namedtuple("Named", texts())
LAYOUTS = [
    (dict, dict),
    (lambda batch: tuple(batch.values()), lambda batch: Named(*batch)._asdict()),
    (lambda batch: Named(**batch), Named._asdict),
    (
        lambda batch: {"inner": batch, "epoch": 3, "names": list(map(str, batch["classes"]))},
        lambda batch: batch["inner"],
    ),
    (lambda batch: {key: each.t() for key, each in batch.items()},) * 2,  # time-major
]


@pytest.mark.parametrize("name", LOSSES)
def test_what_can_be_split_and_trimmed_is(name):
    model = Text()
    path = "whole skipping" if name in WHOLE else "split" if name == "last column" else "split skipping"
    with wavelet.Wavelet(model, None, LOSSES[name]) as engine:
        assert_plain(engine, model, LOSSES[name], texts(), path=path)
    assert engine.schedule.name == ("serial" if name in WHOLE else TICK_TOCK)
    assert ("padding stays" in engine.schedule.reason) == (name in UNTRIMMED)
    # A mean over the padding only counts it, so the padding can be skipped although it cannot be trimmed.
    assert (engine.schedule.computed < 1) == engine.schedule.trimmed == (name not in UNTRIMMED or "mean over" in name)


@pytest.mark.ci_cases("tokens", "own weight", "last column", "contrastive")
@pytest.mark.filterwarnings(WITHDRAWN)
@pytest.mark.parametrize("name", LOSSES)
def test_random_losses_paddings_layouts_and_sizes(name):
    first = list(LOSSES).index(name)
    counts = [count for seed in range(first, 6 * len(LOSSES), len(LOSSES)) for count in random_batches(seed)]
    assert name in WHOLE or sum(count > 1 for count in counts) >= 3, counts


def random_batches(seed):
    """Compare five batches, and yield into how many microbatches each was split."""
    draw = random.Random(seed)
    inner, (pack, unpack) = list(LOSSES.values())[seed % len(LOSSES)], draw.choice(LAYOUTS)
    model = Text(depth=1, masked=draw.random() < 0.8, positions=draw.random() < 0.5)

    def loss(model, batch):
        return inner(model, unpack(batch))

    # Each batch may be too small to split, or have nothing to skip. The caller counts those that were split.
    paths = {"whole", "whole skipping"}
    if inner not in WHOLE.values() or inner is WHOLE["two means"]:  # which agree if all texts have one length
        paths |= {"split", "split trimmed", "split skipping"}
    sizes = draw.choices([2, 3, 5, 8, 14], k=2)
    with wavelet.Wavelet(model, None, loss) as engine:
        for _ in range(5):
            padding, prompts = draw.choice(["right", "right", "left", "fixed", "none"]), draw.random() < 0.3
            assert_plain(
                engine,
                model,
                loss,
                pack(texts(draw.randrange(999), draw.choice(sizes), padding=padding, prompts=prompts)),
                path=paths,
            )
            yield engine.schedule.microbatches


def test_a_term_that_joins_the_loss_later_is_noticed_at_once():
    model, terms = Text(), [classify]

    def loss(model, batch):
        return sum(term(model, batch) for term in terms)

    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        assert engine.schedule.microbatches > 1
        terms.append(contrastive)
        assert_plain(engine, model, loss, texts(1), path="whole skipping")


@pytest.mark.filterwarnings(WITHDRAWN)
def test_a_term_that_grows_from_zero_is_noticed_by_a_later_check(monkeypatch):
    monkeypatch.setattr("wavelet.safety.checks.history.FIRST_RECHECK", 2)
    model, factor = Text(), 0.0

    def loss(model, batch):
        return classify(model, batch) + factor * contrastive(model, batch)

    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(2):
            assert_plain(engine, model, loss, texts(seed), path="split skipping")
        for seed in range(2, 18):
            factor = float(seed != 16)  # and it is not forgotten if it happens to be zero when a check is due
            assert_plain(engine, model, loss, texts(seed), path="whole skipping")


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
    with wavelet.Wavelet(model, None, loss) as engine:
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
    with wavelet.Wavelet(model, None, loss, microbatches=2) as engine:
        merged = engine.backward(images).outputs["maps"]
    assert engine.schedule.microbatches == 2
    torch.testing.assert_close(merged, model(images), check_stride=True)


def test_an_output_that_cannot_be_merged_keeps_the_batch_whole():
    def loss(model, batch):
        return {"loss": classify(model, batch), "median": pooled(model, batch).median()}

    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        step, plain = assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert step.outputs["median"] == plain["median"]
    assert "'median'" in engine.schedule.reason


def test_a_split_function_keeps_pairs_together():
    def pairs(batch):
        half = len(batch["ids"]) // 2
        return half, lambda some: {key: each[[*some, *(half + row for row in some)]] for key, each in batch.items()}

    model = Text()
    with wavelet.Wavelet(model, None, preference, split=pairs) as engine:
        for size in (12, 10, 2, 16):
            assert_plain(
                engine, model, preference, texts(size=size), path="whole skipping" if size == 2 else "split skipping"
            )
    assert (engine.schedule.name, engine.schedule.trimmed) == (TICK_TOCK, True)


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
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(
            engine,
            model,
            loss,
            {"input_ids": source["ids"], "attention_mask": source["attention_mask"], "labels": target["labels"]},
            path="split skipping",
        )
    assert (torch.tensor(widths).amin(0) < torch.tensor(widths[-1])).all()


@pytest.mark.parametrize("loss", [next_token, own_weight])
@pytest.mark.parametrize("scaled", [False, True])
def test_steps_with_accumulation_and_clipping(loss, scaled):
    data, plain, model = [texts(seed, 8 + seed) for seed in range(5)], Text(), Text()
    optimizer, norms = torch.optim.AdamW(plain.parameters(), eps=1e-3), []
    for group in (data[:2], data[2:4], data[4:]):
        results = [loss(plain, each) for each in group]
        pairs = [
            tuple(result.values()) if loss is own_weight else (result, len(each["ids"]))
            for result, each in zip(results, group, strict=True)
        ]
        (sum(value * weight for value, weight in pairs) / sum(weight for _, weight in pairs)).backward()
        norms.append(nn.utils.clip_grad_norm_(plain.parameters(), 0.5).item())
        optimizer.step()
        optimizer.zero_grad()
    optimizer, scaler = torch.optim.AdamW(model.parameters(), eps=1e-3), torch.amp.GradScaler("cpu", enabled=scaled)
    with wavelet.Wavelet(model, optimizer, loss, accumulate=2, clip_grad_norm=0.5, grad_scaler=scaler) as engine:
        steps = [engine.step(each) for each in data]
    assert [each.grad_norm for each in steps[1::2]] == pytest.approx(norms[:2], rel=1e-5)
    assert_close(list(model.parameters()), list(plain.parameters()), 1e-6)
    assert optimizer.param_groups[0]["fused"] is None
    assert all(each.grad is None for each in model.parameters())


def test_one_wave_alone_is_the_plain_loop_bit_for_bit():
    plain = Text(dropout=0.1)
    optimizer = torch.optim.AdamW(plain.parameters())
    for seed in range(3):
        next_token(plain, texts(seed)).backward()
        optimizer.step()
        optimizer.zero_grad()
    model = Text(dropout=0.1)
    with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), next_token, waves=1) as engine:
        for seed in range(3):
            engine.step(texts(seed))
    assert_same(trained_weights(model), trained_weights(plain))


def test_a_pair_of_encodings_is_split_by_their_rows():
    def loss(model, batch):
        return F.cosine_similarity(*(pooled(model, each) for each in batch)).mean()

    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, (texts(0), texts(1, longest=20)), path="split skipping")
    assert engine.schedule.trimmed
