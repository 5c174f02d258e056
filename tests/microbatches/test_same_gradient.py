"""Whatever the loss and the batch, the gradient of microbatches is that of the unsplit plain loop."""

import random
from collections import namedtuple
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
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

from .engines import run_all, splitting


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
    "class weights and a penalty": lambda model, batch: (
        TRIMMED["class weights"](model, batch) + model.words.weight.norm()
    ),
    "hardest": lambda model, batch: classify(model, batch, reduction="none").max(),
    "only in training": lambda model, batch: contrastive(model, batch) if model.training else classify(model, batch),
}


LOSSES = TRIMMED | UNTRIMMED | WHOLE
UNCERTAIN = "two means", "hardest", "root", "class weights and a penalty"
"""These add up for some samples, which may be the checked ones."""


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
    path = "whole" if name in WHOLE else "split" if name in UNTRIMMED else "split trimmed"
    schedule = run_all(Text(), LOSSES[name], [texts()], path, skip=False)
    assert schedule.name == ("serial" if name in WHOLE else "tick-tock")
    assert ("couples its samples" in schedule.reason) == (name in WHOLE)
    assert ("trimming would change the result" in schedule.explain()) == (name in UNTRIMMED)


@pytest.mark.parametrize("name", TRIMMED)
def test_microbatches_that_skip_their_padding_keep_their_width_and_get_two_waves(name):
    schedule = run_all(Text(), TRIMMED[name], [texts()], "split skipping")
    assert (schedule.name, schedule.kept) == ("tick-tock", 1)


@pytest.mark.ci_cases("tokens", "own weight", "last column", "contrastive")
@pytest.mark.parametrize("name", [name for name in LOSSES if name not in UNCERTAIN])
def test_random_paddings_layouts_and_sizes(name):
    counts = [count for seed in range(6) for count in random_batches(LOSSES[name], f"{name} {seed}")]
    assert max(counts) == 1 if name in WHOLE else sum(count > 1 for count in counts) >= 3, counts


def random_batches(inner, seed):
    """Compare five batches, and yield into how many microbatches each was split."""
    draw = random.Random(seed)
    pack, unpack = draw.choice(LAYOUTS)
    model = Text(depth=1, masked=draw.random() < 0.8, positions=draw.random() < 0.5)

    def loss(model, batch):
        return inner(model, unpack(batch))

    # Each batch may be too small to split, or have nothing to skip. The caller counts those that were split.
    paths = {"whole", "whole skipping", "split", "split skipping"}
    sizes = draw.choices([2, 3, 5, 8, 14], k=2)
    with splitting(model, loss) as engine:
        for _ in range(5):
            padding, prompts = draw.choice(["right", "right", "left", "fixed", "none"]), draw.random() < 0.3
            batch = texts(draw.randrange(999), draw.choice(sizes), padding=padding, prompts=prompts)
            assert_plain(engine, model, loss, pack(batch), path=paths)
            yield engine.schedule.microbatches


class Fused(torch.autograd.Function):
    @staticmethod
    def forward(context, scores, classes):
        context.save_for_backward((scores.softmax(1) - F.one_hot(classes, WORDS)) / len(classes))
        return F.cross_entropy(scores, classes)

    @staticmethod
    def backward(context, gradient):
        return gradient * context.saved_tensors[0], None


def in_chunks(model, batch):
    scores, labels = logits(model, batch).flatten(0, 1), batch["labels"].flatten()
    chunks = zip(scores.split(16), labels.split(16), strict=True)
    summed = (checkpoint(F.cross_entropy, *each, reduction="sum", use_reentrant=False) for each in chunks)
    return sum(summed) / (labels != -100).sum()


def two_means(model, batch):
    return torch.stack([classify(model, batch), pooled(model, batch).mean()])


def learned_weights(model, batch):
    first, second = model.unused.bias
    return (-first).exp() * classify(model, batch) + first + pooled(model, batch).square().mean() / second.exp()


ADDS_UP = {
    "label smoothing": lambda model, batch: classify(model, batch, label_smoothing=0.1),
    "a penalty on all parameters": lambda model, batch: (
        classify(model, batch) + 1e-4 * sum(each.square().sum() for each in model.parameters())
    ),
    "a root of the parameters": lambda model, batch: classify(model, batch) + model.words.weight.norm(),
    "stacked terms": lambda model, batch: two_means(model, batch).sum(),
    "a vector of weights": lambda model, batch: (two_means(model, batch) * torch.tensor([1.0, 0.3])).sum(),
    "a learned vector of weights": lambda model, batch: two_means(model, batch) @ model.unused.bias.exp(),
    "a loop over samples": lambda model, batch: torch.stack(
        [F.cross_entropy(*pair) for pair in zip(logits(model, batch), batch["labels"], strict=True)]
    ).mean(),
    "a squared norm": lambda model, batch: pooled(model, batch).norm() ** 2 / len(batch["ids"]),
    "a constant divisor of one": lambda model, batch: classify(model, batch) / 1,
    "a fused loss": lambda model, batch: Fused.apply(pooled(model, batch), batch["classes"]) / 2,
    "chunks": in_chunks,
    "learned weights": learned_weights,
    "a term that is turned off": lambda model, batch: classify(model, batch) + 0 * logits(model, batch).sum(),
}


@pytest.mark.parametrize("name", ADDS_UP)
def test_what_adds_up_is_split(name):
    run_all(Text(), ADDS_UP[name], map(texts, range(3)), {"split", "split skipping"})


def masked_next_token(model, batch):
    return next_token(model, batch, "sum") / (batch["labels"][:, 1:] != -100).sum()


def test_equal_lengths_leave_open_whether_a_mean_is_over_samples_or_tokens():
    model = Text()
    with splitting(model, masked_next_token, skip=False) as engine:
        assert_plain(engine, model, masked_next_token, texts(padding="none"), path="split")
        assert_plain(engine, model, masked_next_token, texts(1), path="split trimmed")


def test_a_single_sample_that_sets_two_weightings_apart_is_checked():
    """Only the first sample has a label in the first column, which the loss does not count."""
    run_all(Text(), masked_next_token, [texts(prompts=True)], "split skipping")


def test_a_sample_with_one_label_less_is_checked():
    batch = texts(padding="none")
    batch["labels"][5, 3] = -100
    run_all(Text(), masked_next_token, [batch], "split", skip=False)


def test_a_microbatch_without_targets_counts_for_nothing():
    batch = texts(1, longest=40)
    lengths = batch["attention_mask"].sum(1)
    batch["labels"][lengths >= lengths.median()] = -100
    run_all(Text(), next_token, [texts(0, longest=40), batch], "split skipping", microbatches=4)


def test_a_sum_over_a_number_that_changes_with_each_batch_is_split():
    """As the Trainer divides by the labels of all accumulated batches."""

    def loss(model, batch):
        return next_token(model, batch, "sum") / items

    model = Text()
    with splitting(model, loss) as engine:
        for items in (90, 70, 120):  # noqa: B007
            assert_plain(engine, model, loss, texts(), path="split skipping")
    assert engine.runtime.rehearsals.num_checks == 1


def test_the_earlier_gradients_of_all_trained_tensors_keep_their_scale():
    def loss(model, batch):
        return next_token(model, batch) * factor

    model, factor, batches = Text(), torch.ones((), requires_grad=True), [texts(seed, prompts=True) for seed in (0, 1)]
    with splitting(model, loss) as engine:
        for batch in batches:
            engine.backward(batch)
    assert engine.schedule.microbatches > 1
    found, factor.grad = [factor.grad, *gradients(model)], None
    for batch in batches:
        loss(model, batch).backward()
    assert_close(found, [factor.grad, *gradients(model)])


def test_microbatches_do_not_share_the_casts_of_the_callers_autocast():
    model = Text()
    with splitting(model, classify, skip=False) as engine, torch.autocast("cpu"):
        engine.backward(texts())
        found = gradients(model)
        classify(model, texts()).backward()
    assert engine.schedule.microbatches > 1
    assert_close(found, gradients(model), 2e-2)


def test_a_split_function_keeps_pairs_together():
    def pairs(batch):
        half = len(batch["ids"]) // 2
        return half, lambda some: {key: each[[*some, *(half + row for row in some)]] for key, each in batch.items()}

    model = Text()
    with splitting(model, preference, split=pairs) as engine:
        for size in (12, 10, 2, 16):
            assert_plain(
                engine, model, preference, texts(size=size), path="whole skipping" if size == 2 else "split skipping"
            )
    assert (engine.schedule.name, engine.schedule.trimmed) == ("tick-tock", True)


def test_a_pair_of_encodings_is_split_by_their_rows():
    def loss(model, batch):
        return F.cosine_similarity(*(pooled(model, each) for each in batch)).mean()

    model = Text()
    with splitting(model, loss) as engine:
        assert_plain(engine, model, loss, (texts(0), texts(1, longest=20)), path="split skipping")
    assert engine.schedule.trimmed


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
    with wavelet.Wavelet(
        model, optimizer, loss, microbatches="auto", accumulate=2, clip_grad_norm=0.5, grad_scaler=scaler
    ) as engine:
        steps = [engine.step(each) for each in data]
    assert engine.schedule.microbatches > 1
    assert [each.grad_norm for each in steps[1::2]] == pytest.approx(norms[:2], rel=1e-5)
    assert_close(list(model.parameters()), list(plain.parameters()), 1e-6)
    assert optimizer.param_groups[0]["fused"] is None
    assert all(each.grad is None for each in model.parameters())
