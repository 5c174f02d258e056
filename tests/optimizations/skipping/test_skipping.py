"""Skipping tokens inside a whole batch: the plain loop's gradient, loss and outputs, with fewer operations."""

import io
import random

import pytest
import torch
import transformers
from torch import nn
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode

import wavelet
from tests.optimizations.microbatches.test_same_gradient import contrastive
from tests.support.models import assert_same, trained_weights
from tests.support.texts import (
    WORDS,
    Text,
    assert_close,
    assert_plain,
    classify,
    gradients,
    logits,
    next_token,
    pooled,
    texts,
)
from wavelet.devices.dropout import Mask
from wavelet.optimizations.kernels.dropout import attention

WHOLE = {"microbatches": 1, "skip": True}


class Products(TorchDispatchMode):
    """Counts the rows that matrix products multiply by weights with this many outputs."""

    def __init__(self, outputs):
        super().__init__()
        self.outputs, self.rows = outputs, 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if func.overloadpacket.__name__ in ("mm", "addmm") and result.size(1) == self.outputs:
            self.rows += len(result)
        return result


def first_token(model, batch):
    return F.cross_entropy(logits(model, batch)[:, 0], batch["classes"])


def last_token(model, batch):
    ends = (batch["attention_mask"] * torch.arange(batch["ids"].size(1))).argmax(1)
    return F.cross_entropy(logits(model, batch)[torch.arange(len(ends)), ends], batch["classes"])


def labelled(model, batch, **options):
    return F.cross_entropy(logits(model, batch).float().view(-1, WORDS), batch["labels"].flatten(), **options)


@pytest.mark.parametrize(
    ("loss", "needed"),
    [
        (classify, lambda batch: batch["attention_mask"].sum()),
        (labelled, lambda batch: (batch["labels"] != -100).sum()),
        (first_token, lambda batch: len(batch["ids"])),
        (last_token, lambda batch: len(batch["ids"])),
    ],
)
def test_the_head_computes_only_the_tokens_that_are_needed(loss, needed):
    model, batch, head = Text(), texts(prompts=True), Products(WORDS)

    def counted(model, batch):
        if engine.checking:
            return loss(model, batch)
        with head:
            return loss(model, batch)

    with wavelet.Wavelet(model, None, counted, **WHOLE) as engine:
        assert_plain(engine, model, loss, batch, path="whole skipping")
    assert head.rows == needed(batch)
    assert engine.schedule.trimmed and engine.schedule.computed < 0.8


@pytest.mark.parametrize("operator", [F.hardswish, F.logsigmoid], ids=["hardswish", "logsigmoid"])
def test_a_token_wise_operator_keeps_the_head_deferred(operator):
    def loss(model, batch):
        return F.cross_entropy(operator(logits(model, batch))[:, 0], batch["classes"])

    def counted(model, batch):
        with Products(0) if engine.checking else head:
            return loss(model, batch)

    model, batch, head = Text(), texts(), Products(WORDS)
    with wavelet.Wavelet(model, None, counted, **WHOLE) as engine:
        assert_plain(engine, model, loss, batch, path="whole skipping")
    assert head.rows == len(batch["ids"])  # an operator that is not deferred would compute every real token


def test_a_contrastive_loss_skips_by_default():
    model = Text()
    with wavelet.Wavelet(model, None, contrastive) as engine:
        assert_plain(engine, model, contrastive, texts(), path="whole skipping")
    assert f"{1 - texts()['attention_mask'].float().mean():.0%} less work on tokens" in str(engine.schedule)


@pytest.mark.parametrize("options", [{"waves": 1}, {"microbatches": 1}, {"trim": False}, {"skip": False}])
def test_the_switches_that_turn_it_off(options):
    model = Text()
    with wavelet.Wavelet(model, None, contrastive, **options) as engine:
        assert_plain(engine, model, contrastive, texts(), path="whole")
    assert (engine.schedule.computed, engine.schedule.trimmed) == (1, False)


def written_in_place(model, batch):
    scores = logits(model, batch)
    doubled = scores * 2
    scores.view(-1, WORDS).mul_(3)
    return F.cross_entropy((scores + doubled)[:, 0], batch["classes"])


def selected_and_written(model, batch):
    scores = logits(model, batch)
    scores[:, 0].mul_(3)
    return F.cross_entropy(scores[:, 0], batch["classes"])


def with_teacher(model, batch):
    scores = logits(model, batch)
    with torch.no_grad():
        target = (scores * 2).softmax(-1)
    return (-(target * scores.log_softmax(-1)).sum(-1) * batch["attention_mask"]).mean()


def with_hook(model, batch):
    scores = logits(model, batch)
    scores.register_hook(lambda gradient: 2 * gradient)
    return F.cross_entropy(scores[:, 0], batch["classes"])


class Doubled(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    backward = staticmethod(lambda _, gradient: 2 * gradient)


def pooling(pool):
    return lambda model, batch: F.cross_entropy(pool(logits(model, batch), batch["attention_mask"]), batch["classes"])


def routed(x, mask):
    """Two experts with room for half of the tokens each, which the padding takes too."""
    chosen = F.one_hot(x[..., :2].argmax(-1)).flatten(0, 1)
    fits = (chosen * (chosen.cumsum(0) <= len(chosen) // 2)).sum(1).view_as(mask)
    return (x * (fits * mask)[..., None]).sum(1)


IGNORE_PADDING = [
    classify,
    contrastive,
    last_token,
    labelled,
    lambda model, batch: labelled(model, batch, reduction="none", label_smoothing=0.1).square().mean(),
    lambda model, batch: logits(model, batch)[batch["attention_mask"].bool()].square().mean(),
    pooling(lambda x, mask: x.masked_fill(mask[..., None] == 0, -1e9).amax(1)),
    pooling(lambda x, mask: (x * mask[..., None].expand_as(x)).sum(1)),
    with_teacher,
]
READS = "the result needs activations that would be skipped"
AT_THE_END, ALWAYS = ("right", "fixed"), ("right", "fixed", "left")
OTHERS = [  # each with the paddings at which nothing may be skipped, and the reason
    (first_token, ("left",), READS),
    (next_token, (), ""),
    (written_in_place, ("left",), READS),
    (selected_and_written, ALWAYS, "the forward writes to tokens that it has selected"),
    (with_hook, ALWAYS, "the forward uses the gradient or the .data of an activation"),
    (pooling(lambda x, mask: x.mean(1)), ALWAYS, READS),
    (pooling(lambda x, mask: x.max(1).values), ALWAYS, READS),
    (pooling(lambda x, mask: x.square().sum(1)), ALWAYS, READS),
    (pooling(lambda x, mask: x[:, -1]), AT_THE_END, READS),
    (pooling(lambda x, mask: x[:, 0] - x.detach().mean(1)), ALWAYS, "the loss depends on the padding"),
    (pooling(lambda x, mask: F.avg_pool1d(x.transpose(1, 2), 3, 1, 1).mul(mask[:, None]).sum(2)), AT_THE_END, READS),
    (pooling(lambda x, mask: F.batch_norm(x.transpose(1, 2), None, None, training=True)[..., 0]), ALWAYS, "BatchNorm"),
    (pooling(routed), ALWAYS, "the forward ranks or counts tokens"),
    (pooling(lambda x, mask: Doubled.apply(x)[:, 0]), ("left",), READS),
]
POOLINGS = [*((loss, (), "") for loss in IGNORE_PADDING), *OTHERS]


@pytest.mark.ci_cases("?", "1?", "2[0-2]")
@pytest.mark.parametrize("seed", range(4 * len(POOLINGS)))
def test_random_poolings_masks_and_layouts(seed):
    draw, (loss, refused_paddings, reason) = random.Random(seed), POOLINGS[seed % len(POOLINGS)]
    model, padding = Text(masked=draw.random() < 0.85), draw.choice(["right", "left", "fixed"])
    refusal = reason if padding in refused_paddings else ""
    if not model.masked or (loss is selected_and_written and padding == "left"):
        refusal = READS
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for size in (20, 7, 14, 20):  # the third is square
            batch = texts(draw.randrange(999), size, padding=padding, prompts=size == 7)
            assert_plain(engine, model, loss, batch, path="whole" if refusal else "whole skipping")
            assert refusal in engine.schedule.reason
            assert engine.schedule.trimmed == (not refusal)


def test_a_maximum_that_the_padding_has_not_won_yet_keeps_all_tokens():
    def loss(model, batch):
        return model(batch["ids"]).amax(2).max(1).values.mean()

    model, batch = nn.Sequential(nn.Embedding(WORDS, 1), nn.Linear(1, 1, bias=False)), texts()
    model[0].weight.data[:, 0], model[1].weight.data[:] = torch.arange(WORDS), 1  # the padding has the lowest score
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        assert_plain(engine, model, loss, batch, path="whole")
        model[0].weight.data[0] = 100
        assert_plain(engine, model, loss, batch, path="whole")
    assert READS in engine.schedule.reason


def test_a_write_through_data_keeps_all_tokens():
    def loss(model, batch):
        scores = logits(model, batch)
        scores.data.clamp_(max=limit)
        return F.cross_entropy(scores[:, 0], batch["classes"])

    model = Text()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for limit in (1e9, 0.1):  # noqa: B007
            assert_plain(engine, model, loss, texts(), path="whole")
    assert ".data" in engine.schedule.reason


def test_a_loss_that_begins_to_read_padding_is_repeated_with_all_tokens():
    def loss(model, batch):
        return classify(model, batch) + weight * logits(model, batch).square().mean()

    model, plain, weight = Text(), Text(), 0.0
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for weight in (0.0, 1.0, 1.0):
            engine.backward(texts())
            loss(plain, texts()).backward()
            assert ("the result needs activations that would be skipped" in engine.schedule.reason) == bool(weight)
    assert_close(gradients(model), gradients(plain))


def test_outputs_and_what_hooks_keep_have_the_plain_values():
    def loss(model, batch):
        return {"loss": first_token(model, batch), "pooled": pooled(model, batch)}

    model, plain, batch, kept = Text(), Text(), texts(), []
    for each in (model, plain):
        each.layers[-1].register_forward_hook(lambda module, _, output: kept.append(output))
    wanted = loss(plain, batch)
    with wavelet.Wavelet(model, torch.optim.SGD(model.parameters(), lr=1), loss, **WHOLE) as engine:
        step = engine.step(batch)
    assert engine.schedule.trimmed
    torch.testing.assert_close(step.outputs["pooled"], wanted["pooled"])
    real = batch["attention_mask"].bool()
    torch.testing.assert_close(kept[-2][real], kept[0][real])


@pytest.mark.without_audits("the guard must notice it by itself, and an audit would cover for it")
def test_an_output_at_the_padding_keeps_all_tokens():
    def loss(model, batch):
        return {"loss": classify(model, batch), "mean": logits(model, batch).mean()}

    model = Text()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        step, plain = assert_plain(engine, model, loss, texts(), path="whole")
    assert step.outputs["mean"] == plain["mean"]
    assert "the output 'mean'" in engine.schedule.reason


def test_a_frozen_tower_of_the_same_shape_keeps_its_rows():
    def loss(model, batch):
        return F.mse_loss(pooled(model, batch), tower(batch["image"][:, 0]).mean(1))

    model, tower, batch = Text(), nn.Linear(3, WORDS).requires_grad_(False), texts()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for patches in (5, batch["ids"].size(1)):
            assert_plain(engine, model, loss, {**batch, "image": torch.randn(12, 1, patches, 3)}, path="whole skipping")
            assert engine.schedule.trimmed


def test_autocast():
    model = Text()
    with wavelet.Wavelet(model, None, labelled, autocast=torch.bfloat16, **WHOLE) as engine:
        engine.backward(texts())
    found = gradients(model)
    with torch.autocast("cpu"):
        loss = labelled(model, texts())
    loss.backward()
    assert_close(found, gradients(model), 2e-2)
    assert engine.schedule.trimmed


def encoded(seed, **options):
    batch = texts(seed, **options)
    return {"input_ids": batch["ids"], "attention_mask": batch["attention_mask"], "labels": batch["labels"]}


SIZES = {"vocab_size": WORDS, "hidden_size": 16, "num_attention_heads": 2, "num_hidden_layers": 2}
BERT = transformers.BertConfig(**SIZES, intermediate_size=16)
FAMILIES = {
    "masked tokens": (transformers.BertForMaskedLM, BERT, lambda seed: encoded(seed, prompts=True)),
    "choices": (
        transformers.BertForMultipleChoice,
        BERT,
        lambda seed: (
            {key: each.unflatten(0, (6, 2)) for key, each in encoded(seed).items()} | {"labels": torch.arange(6) % 2}
        ),
    ),
    "left padding": (
        transformers.LlamaForCausalLM,
        transformers.LlamaConfig(**SIZES, intermediate_size=16, num_key_value_heads=1),
        lambda seed: {
            **(batch := encoded(seed, padding="left")),
            "labels": batch["labels"].where(batch["attention_mask"].cumsum(1) > 1, -100),
        },
    ),
    "transposed weights": (transformers.GPT2LMHeadModel, transformers.GPT2Config(**SIZES), encoded),
    "encoder and decoder": (
        transformers.T5ForConditionalGeneration,
        transformers.T5Config(**SIZES, d_kv=8, d_ff=16, num_decoder_layers=1, decoder_start_token_id=0),
        lambda seed: {**encoded(seed), "labels": texts(seed + 9, longest=14 + 3 * seed)["labels"]},
    ),
}


@pytest.mark.parametrize("name", FAMILIES)
def test_transformers(name):
    def loss(model, batch):
        return model(**batch).loss

    kind, config, make = FAMILIES[name]
    torch.manual_seed(0)
    model = kind(config).eval()
    with wavelet.Wavelet(model, None, loss, **WHOLE) as engine:
        for seed in range(3):
            assert_plain(engine, model, loss, make(seed), path="whole skipping")
            assert engine.schedule.trimmed and engine.schedule.computed < 0.9, engine.schedule


def test_two_encodings_of_one_shape_have_their_own_padding():
    def loss(model, batch):
        first, second = (model(each["input_ids"], each["attention_mask"])[:, 0] for each in batch.values())
        return F.cross_entropy(first @ second.T, torch.arange(len(first)))

    model, batch = Text(), {"anchor": encoded(0, padding="fixed"), "positive": encoded(0, padding="fixed")}
    batch["positive"] = {key: each.flip(0) for key, each in batch["positive"].items()}
    attended = Products(48)

    def counted(model, batch):
        with Products(0) if engine.checking else attended:
            return loss(model, batch)

    with wavelet.Wavelet(model, None, counted) as engine:
        assert_plain(engine, model, loss, batch, path="whole skipping")
    assert attended.rows == 4 * batch["anchor"]["attention_mask"].sum()


def test_a_token_has_one_dropout_mask_whoever_reads_it():
    def loss(model, batch):
        scores = F.dropout(logits(model, batch), 0.5)
        first = scores[:, 0]
        return {"loss": first.square().mean(), "difference": (first - scores.transpose(0, 1)[0]).abs().max() > 1e-5}

    with wavelet.Wavelet(Text(), None, loss, **WHOLE) as engine:
        assert not engine.backward(texts()).outputs["difference"]
    assert engine.schedule.trimmed


def test_a_run_with_dropout_is_reproducible_and_resumes_bit_for_bit():
    def train(seeds, state=None):
        model, file = Text(dropout=0.2), io.BytesIO()
        with wavelet.Wavelet(model, torch.optim.AdamW(model.parameters()), contrastive) as engine:
            if state:
                engine.load_state_dict(torch.load(io.BytesIO(state)))
            for seed in seeds:
                engine.step(texts(seed))
            torch.save(engine.state_dict(), file)
        assert engine.schedule.computed < 1
        return trained_weights(model), file.getvalue()

    assert_same(train(range(3, 6), train(range(3))[1])[0], train(range(6))[0])


@pytest.mark.parametrize("rate", [0.1, 0.5, 0.999, 1e-4])
def test_masks_have_the_rate_and_are_independent(rate):
    torch.manual_seed(0)
    count = 10**6
    first, second = (Mask.draw(rate).apply(torch.ones(count)) for _ in range(2))
    assert first.max() == pytest.approx(1 / (1 - rate), rel=2e-3)
    a, b = (first == 0).double(), (second == 0).double()
    for found, wanted in ((a, rate), (a * b, rate**2), (a[1:] * a[:-1], rate**2)):
        assert abs(found.mean() - wanted) < 7 * (wanted * (1 - wanted) / count) ** 0.5 + 1 / count


@pytest.mark.parametrize("mask", ["none", "causal", "bool", "float"])
def test_attention_with_dropout_drops_torchs_own_probabilities(mask):
    torch.manual_seed(0)
    query, key, value = torch.randn(3, 2, 4, 6, 8)
    allowed = torch.rand(2, 1, 6, 6) < 0.6
    allowed[0, 0, 0] = False
    options = {"causal": {"is_causal": True}, "bool": {"attn_mask": allowed}, "float": {"attn_mask": torch.randn(6, 6)}}
    probabilities = F.scaled_dot_product_attention(query, key, torch.eye(6), **options.get(mask, {}))
    torch.manual_seed(1)
    wanted = Mask.draw(0.3).apply(probabilities) @ value
    torch.manual_seed(1)
    torch.testing.assert_close(attention(Mask.draw, query, key, value, dropout_p=0.3, **options.get(mask, {})), wanted)
