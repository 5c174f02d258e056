"""What is verified on every batch: the loss's terms, its use of padding, written state and errors."""

import pytest
import torch
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.texts import WITHDRAWN, WORDS, Text, assert_plain, classify, logits, next_token, pooled, texts


def each_sample(model, batch):
    return classify(model, batch, reduction="none")


def with_positives(seed, rows):
    batch = texts(seed, padding="none")
    return {**batch, "classes": torch.isin(torch.arange(12), torch.tensor(rows, dtype=torch.long)).long()}


def run_all(model, loss, batches, paths, **options):
    """Compare every batch with the plain loop, each on its path, and return the schedules."""
    schedules = []
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for batch, path in zip(batches, paths, strict=True):
            assert_plain(engine, model, loss, batch, path=path)
            schedules.append(engine.schedule)
    return schedules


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
    "class weights and a penalty": lambda model, batch: (
        classify(model, batch, weight=torch.linspace(0.1, 20, WORDS))
        + 1e-4 * sum(each.square().sum() for each in model.parameters())
    ),
    "a root of the parameters": lambda model, batch: classify(model, batch) + model.words.weight.norm(),
    "a mean over selected samples": lambda model, batch: each_sample(model, batch)[batch["classes"] > 3].mean(),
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
    run_all(Text(), ADDS_UP[name], map(texts, range(3)), ["split skipping"] * 3)


def boxes(model, batch):
    positive = batch["classes"] > 0
    return pooled(model, batch)[positive].square().sum() / positive.sum().clamp(min=1)


RARE = {
    "beside a mean": lambda model, batch: classify(model, batch) + boxes(model, batch),
    "beside a sum": lambda model, batch: each_sample(model, batch).sum() + boxes(model, batch),
    "all over positives": lambda model, batch: each_sample(model, batch).sum() / max(1, int(batch["classes"].sum())),
    "a factor": lambda model, batch: classify(model, batch) * (1 + batch["classes"].sum()),
    "a branch": lambda model, batch: classify(model, batch) + (boxes(model, batch) if batch["classes"].any() else 0),
    "class weights": ADDS_UP["class weights and a penalty"],
}


@pytest.mark.ci_cases("first0-later1-*", "first1-later2-*")
@pytest.mark.filterwarnings(WITHDRAWN)
@pytest.mark.parametrize("name", RARE)
@pytest.mark.parametrize("later", [[4], [0, 3, 6, 9], [0, 1, 3, 4, 6, 7, 9, 10]])
@pytest.mark.parametrize("first", [[], list(range(12))])
def test_a_class_whose_frequency_changes(name, first, later):
    """Evenly spread positives give all microbatches one divisor, which is still not the whole batch's."""
    adding_up = {"a branch", "beside a mean", "all over positives"} if first else {"a branch", "a factor"}
    paths = ["split" if name in adding_up else "whole", "whole"]
    if name == "class weights":
        paths = ["split", "split"]
    if name == "all over positives" and not first and len(later) == 8:  # its second check finds a mean over them
        paths[1] = "split"
    run_all(Text(depth=1), RARE[name], [with_positives(0, first), with_positives(1, later)], paths)


def test_class_weights_on_a_device_whose_counts_are_not_read(monkeypatch):
    monkeypatch.setattr(torch.Tensor, "is_cpu", property(lambda _: False))
    (schedule,) = run_all(Text(), ADDS_UP["class weights and a penalty"], [texts()], ["split trimmed"])
    assert "weighted by the divisor of the loss" in schedule.reason


@pytest.mark.parametrize(("reduction", "is_split"), [("batchmean", True), ("sum", False)])
def test_r_drop_is_judged_although_its_term_is_zero_without_dropout(reduction, is_split):
    def loss(model, batch):
        first, second = (pooled(model, batch).log_softmax(1) for _ in range(2))
        return F.nll_loss(first, batch["classes"]) + F.kl_div(first, second, reduction=reduction, log_target=True)

    with wavelet.Wavelet(Text(dropout=0.3), None, loss) as engine:
        engine.backward(texts())
    assert (engine.schedule.microbatches > 1, "different divisors" in engine.schedule.reason) == (
        is_split,
        not is_split,
    )


def distance_over_padding(start):
    def loss(model, batch):
        return classify(model, batch) + (logits(model, batch) - logits(start, batch)).square().sum() / len(batch["ids"])

    return loss


@pytest.mark.parametrize("frozen", [False, True])
def test_a_term_that_wakes_up_and_reads_padding_stops_the_trimming(frozen):
    model, start = Text(), Text().requires_grad_(False)
    for each in (model.words, model.positions, *(layer.norm for layer in model.layers)):
        each.requires_grad_(not frozen)
    loss = distance_over_padding(start)
    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(3):  # the next check is at batch 4
            assert_plain(engine, model, loss, texts(seed), path="split skipping")
            assert engine.schedule.trimmed
        start.layers[0].out.bias.add_(0.1)
        assert_plain(engine, model, loss, texts(3), path="split")
    assert engine.schedule.microbatches > 1
    assert not engine.schedule.trimmed
    assert "the loss depends on the padding" in engine.schedule.reason


def test_a_weight_that_follows_a_schedule_is_not_checked_at_every_batch():
    model, weight = Text(), 1.0

    def loss(model, batch):
        return classify(model, batch) + weight * pooled(model, batch).square().mean()

    with wavelet.Wavelet(model, None, loss) as engine:
        for _ in range(7):
            weight *= 1.1
            assert_plain(engine, model, loss, texts(), path="split skipping")
            assert engine.schedule.microbatches > 1
    assert engine.runtime.chooser.splitter.num_checks == 2


@pytest.mark.parametrize("options", [{}, {"budget": "12MiB"}])
def test_a_sum_over_a_number_that_changes_with_each_batch_is_split(options, monkeypatch):
    """As the Trainer divides by the labels of all accumulated batches. The budget has no room to compare losses."""
    monkeypatch.setattr("wavelet.batch.cost.Cost.inference_bytes", lambda *_: 1e18)
    model, items = Text(), 0

    def loss(model, batch):
        return next_token(model, batch, "sum") / items

    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for items in (90, 70, 120):  # noqa: B007
            assert_plain(engine, model, loss, texts(), path="split skipping")
            assert engine.schedule.microbatches > 1
    assert engine.runtime.chooser.splitter.num_checks == 2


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
    assert all(each.trimmed for each in run_all(Text(), loss, cut, ["split skipping"] * 2))


@pytest.mark.parametrize("padding", ["left", "right"])
def test_features_and_positions_are_verified_to_be_padding(padding):
    def loss(model, batch):
        return classify(model, batch) + (batch["features"].sum((1, 2)) * pooled(model, batch)[:, 0]).mean()

    batches = [texts(seed, padding=padding) for seed in range(2)]
    for batch in batches:
        batch["features"] = torch.randn(*batch["ids"].shape, 2) * batch["attention_mask"][..., None]
        batch["positions"] = torch.arange(batch["ids"].size(1)).expand_as(batch["ids"])
    batches[1]["features"][batches[1]["attention_mask"].sum(1).argmin()] = 1.0
    assert all(each.trimmed for each in run_all(Text(positions=False), loss, batches, ["split skipping"] * 2))


def test_noise_under_the_mask_is_not_taken_for_padding():
    batch = texts()
    (schedule,) = run_all(Text(), classify, [{**batch, "noise": torch.randn(batch["ids"].shape)}], ["split"])
    assert "padding stays" in schedule.reason
    assert "'noise' would lose values" in schedule.reason


@pytest.mark.parametrize("padding", ["left", "right", "fixed"])
def test_returned_labels_and_masks_keep_their_fill(padding):
    def loss(model, batch):
        labels, is_padding = batch["labels"], batch["attention_mask"] == 0
        return {"loss": classify(model, batch), "labels": labels, "shifted": labels[:, 1:], "padding": is_padding}

    model = Text(positions=False)
    with wavelet.Wavelet(model, None, loss) as engine:
        for seed in range(2):
            step, plain = assert_plain(engine, model, loss, texts(seed, padding=padding), path="split skipping")
            assert engine.schedule.trimmed
            torch.testing.assert_close({**step.outputs, "loss": plain["loss"]}, plain)


def test_the_output_of_a_language_model_is_split_without_its_cache():
    from transformers import GPT2Config, GPT2LMHeadModel

    def loss(model, batch):
        return model(input_ids=batch["ids"], attention_mask=batch["attention_mask"], labels=batch["labels"])

    model, batch = GPT2LMHeadModel(GPT2Config(vocab_size=WORDS, n_embd=8, n_layer=1, n_head=1)).eval(), texts()
    with wavelet.Wavelet(model, None, loss) as engine:
        step, plain = assert_plain(engine, model, loss, batch, path="split skipping")
    assert engine.schedule.trimmed
    assert (len(plain), list(step.outputs)) == (3, ["logits"])
    real = batch["attention_mask"].bool()
    torch.testing.assert_close(step.outputs["logits"][real], plain.logits[real])
