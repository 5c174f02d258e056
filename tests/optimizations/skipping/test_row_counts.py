"""Where torch compiles code for each shape, the packed rows reach its products in only a few numbers."""

from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.optimizations.skipping.test_quantized import InEightBits
from tests.support.logs import Log
from tests.support.processors import WITH_BF16_VECTORS, WITHOUT_BF16, imitate, rows_of_products
from tests.support.texts import assert_close, assert_plain, gradients, path_of
from wavelet._utils._torch import processor
from wavelet.optimizations.skipping import heads, row_counts

WIDTH, WORDS = 64, 50
WHOLE = {"microbatches": 1, "skip": True}
PERMITTED = {*range(16, 256, 16), *range(256, 512, 32), *range(512, 1024, 64), *range(1024, 2049, 128)}
PERMITTED_IN_BUDGET = {*range(32, 256, 32), *range(256, 512, 64), *range(512, 1024, 128), *range(1024, 2049, 256)}
in_bfloat16 = partial(torch.autocast, "cpu", torch.bfloat16)

pytestmark = pytest.mark.usefixtures("large_models")


@pytest.fixture(autouse=True)
def _with_units(monkeypatch):
    imitate(monkeypatch, **WITH_BF16_VECTORS)


def as_if_medium():
    """Only Wavelet sees the setting, so torch rounds on no machine, and comparisons have the precision of float32."""
    return mock.patch.object(processor, "_float32_setting", lambda family: "bf16" if family == "matmul" else "ieee")


class Tagger(nn.Module):
    """It has a linear layer in each of the three forms that can skip tokens."""

    def __init__(self, classes=WORDS, reentrant=None):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.linear = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.first, self.second = (nn.Parameter(torch.randn(WIDTH, WIDTH) / 8) for _ in range(2))
        self.bias, self.head = nn.Parameter(torch.randn(WIDTH)), nn.Linear(WIDTH, classes)
        self.reentrant = reentrant

    def block(self, hidden):
        hidden = self.linear(hidden).tanh() @ self.first
        return torch.addmm(self.bias, hidden.flatten(0, 1), self.second).view(hidden.shape).tanh()

    def features(self, ids):
        hidden = self.words(ids)
        if self.reentrant is None:
            return self.block(hidden)
        return checkpoint(self.block, hidden, use_reentrant=self.reentrant)

    def forward(self, ids):
        return self.head(self.features(ids))


def tag(model, batch):
    return F.cross_entropy(model(batch["ids"]).flatten(0, 1), batch["labels"].flatten())


def batch_of(seed, size=32, width=32):
    """All have one shape, so the plain loop has one number of rows."""
    generator = torch.Generator().manual_seed(seed)
    mask = torch.arange(width) < torch.randint(2, 24, (size, 1), generator=generator)
    ids = torch.randint(1, WORDS, mask.shape, generator=generator) * mask
    return {"ids": ids, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, -100)}


def rows_in_batches(run, batches):
    """Return the numbers of rows in the forwards of all batches but the first, which is checked and audited."""
    run(batches[0])
    with rows_of_products() as rows:
        for batch in batches[1:]:
            run(batch)
    return set(rows)


@pytest.mark.parametrize(("steps", "permitted"), [("FINE", PERMITTED), ("_COARSE", PERMITTED_IN_BUDGET)])
def test_each_count_gets_the_next_permitted_one(steps, permitted):
    steps = getattr(row_counts, steps)
    for count in range(1, 2049):
        assert steps.rounded(count) == min(number for number in permitted if number >= count)
    assert steps.num_up_to(2048) == len(permitted)
    for measured in (1, 32, 100, 256, 300):
        assert all(
            steps.rounded(count) / count <= steps.worst_case(measured) / measured for count in range(measured, 3000)
        )


@pytest.mark.parametrize("precision", ["autocast", "inner autocast", "weights", "medium"])
def test_the_forwards_have_few_numbers_of_rows_and_count_the_added_ones(precision):
    def loss(model, batch):
        with in_bfloat16() if precision == "inner autocast" else nullcontext():
            return tag(model, batch)

    def run(batch):
        engine.backward(batch)
        num_rows = min(number for number in PERMITTED if number >= batch["attention_mask"].sum())
        assert engine.schedule.computed == pytest.approx(num_rows / batch["ids"].numel())

    model = Tagger().to(torch.bfloat16 if precision == "weights" else torch.float32)
    autocast = torch.bfloat16 if precision == "autocast" else None
    with (
        as_if_medium() if precision == "medium" else nullcontext(),
        wavelet.Wavelet(model, None, loss, autocast=autocast, **WHOLE) as engine,
    ):
        rows = rows_in_batches(run, [batch_of(seed) for seed in range(12)])
    assert 1 < len(rows) < 6
    assert rows <= PERMITTED


@pytest.mark.parametrize(("units", "autocast"), [(WITH_BF16_VECTORS, None), (WITHOUT_BF16, torch.bfloat16)])
@pytest.mark.filterwarnings("ignore:this processor has no units")
def test_rows_that_cost_no_compilation_stay_as_they_are(units, autocast, monkeypatch):
    imitate(monkeypatch, **units)
    batches = [batch_of(seed) for seed in range(4)]
    with wavelet.Wavelet(Tagger(), None, tag, autocast=autocast, **WHOLE) as engine:
        rows = rows_in_batches(engine.backward, batches)
    assert rows == {int(batch["attention_mask"].sum()) for batch in batches[1:]}


@pytest.mark.parametrize("options", [WHOLE, {"microbatches": 3}, {"budget": "4MiB"}], ids=["whole", "split", "budget"])
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_the_gradient_is_the_plain_loops(reentrant, options):
    model = Tagger(reentrant=reentrant)
    with as_if_medium(), wavelet.Wavelet(model, None, tag, **options) as engine:
        for seed in range(3):
            with rows_of_products() as rows:
                assert_plain(engine, model, tag, batch_of(seed), path={"whole skipping", "split skipping"})
        assert rows
        assert set(rows) <= PERMITTED


def test_in_16_bits_the_gradient_is_that_without_added_rows(monkeypatch):
    def gradient():
        with wavelet.Wavelet(model, None, tag, autocast=torch.bfloat16, **WHOLE) as engine:
            engine.backward(batch_of(1))
        return engine.schedule.computed, gradients(model)

    model = Tagger()
    with_added_rows, found = gradient()
    monkeypatch.setattr(row_counts, "are_rounded", lambda rows: False)
    without_added_rows, wanted = gradient()
    assert without_added_rows < with_added_rows < 1
    assert_close(found, wanted, 1e-3)  # a sum in another order may round to the next bfloat16


def test_microbatches_without_padding_are_rounded_too():
    batches = [batch_of(seed, size=4) for seed in range(4)]
    with wavelet.Wavelet(Tagger(), None, tag, autocast=torch.bfloat16, microbatches=4) as engine:
        for batch in batches:  # some are checked
            engine.backward(batch)
        rows = rows_in_batches(engine.backward, batches)
    assert engine.schedule.microbatches == 4
    assert rows == {16, 32}
    lengths = batches[-1]["attention_mask"].sum(1)
    assert engine.schedule.computed == pytest.approx(float((lengths / 16).ceil().sum() * 16 / lengths.sum()))


@pytest.mark.parametrize("is_frozen", [False, True])
def test_the_chunks_of_an_output_layer(is_frozen, monkeypatch):
    monkeypatch.setattr(heads, "CHUNK", 128)
    model = Tagger(classes=heads.MIN_CLASSES)
    model.head.requires_grad_(not is_frozen)
    batches = [batch_of(seed, size=16) for seed in range(4)]
    with as_if_medium(), wavelet.Wavelet(model, None, tag, **WHOLE) as engine:
        rows = rows_in_batches(partial(assert_plain, engine, model, tag, path="whole skipping"), batches)
    assert "chunked loss" in engine.schedule.rewritten
    assert rows <= PERMITTED


def test_a_quantized_layer():
    model = Tagger()
    model.linear = InEightBits()
    batches = [batch_of(seed) for seed in range(3)]
    with as_if_medium(), wavelet.Wavelet(model, None, tag, **WHOLE) as engine:
        rows = rows_in_batches(partial(assert_plain, engine, model, tag, path="whole skipping"), batches)
    assert "quantized layers" in engine.schedule.rewritten
    assert rows <= PERMITTED


class LabelScores(torch.autograd.Function):
    @staticmethod
    def forward(ctx, features, weight, labels):
        ctx.save_for_backward(features, weight, labels)
        return F.linear(features, weight).gather(1, labels[:, None])[:, 0]

    @staticmethod
    def backward(ctx, gradient):
        features, weight, labels = ctx.saved_tensors
        by_weight = torch.zeros_like(weight).index_add_(0, labels, gradient[:, None] * features)
        return gradient[:, None] * weight[labels], by_weight, None


def fused_loss(model, batch):
    scores = LabelScores.apply(model.features(batch["ids"]).flatten(0, 1), model.head.weight, batch["ids"].flatten())
    return scores.view(batch["ids"].shape).masked_fill(batch["labels"] < 0, 0).square().sum()


def test_a_fused_head():
    model = Tagger()
    batches = [batch_of(seed) for seed in range(3)]
    with as_if_medium(), wavelet.Wavelet(model, None, fused_loss, **WHOLE) as engine:
        rows = rows_in_batches(partial(assert_plain, engine, model, fused_loss, path="whole skipping"), batches)
    assert "fused heads" in engine.schedule.rewritten
    assert rows - {0} <= PERMITTED  # the function is first tried without tokens


@pytest.mark.parametrize(("classes", "wanted"), [(heads.MIN_TERMS, heads.MIN_ROWS), (WORDS, 3)])
def test_a_large_fused_head_gets_enough_rows_for_accurate_sums(monkeypatch, classes, wanted):
    def noting_rows(ctx, features, *others):
        row_counts_seen.append(len(features))
        return forward(ctx, features, *others)

    row_counts_seen, forward = Log(), LabelScores.forward
    monkeypatch.setattr(LabelScores, "forward", staticmethod(noting_rows))
    imitate(monkeypatch, **WITHOUT_BF16)
    model, batch = Tagger(classes), batch_of(0, size=3)
    batch["labels"][:, 1:] = -100
    with wavelet.Wavelet(model, None, fused_loss, **WHOLE) as engine:
        for _ in range(3):
            assert_plain(engine, model, fused_loss, batch, path="whole skipping")
        engine.backward(batch)
    assert "fused heads" in engine.schedule.rewritten
    assert list(row_counts_seen)[-1] == wanted


def test_an_evaluation():
    def run(batch):
        with in_bfloat16():
            found = evaluator(batch)
            with torch.no_grad():
                torch.testing.assert_close(found, tag(Tagger(), batch), rtol=1e-3, atol=0)

    with wavelet.Evaluator(Tagger().eval(), tag) as evaluator:
        for seed in range(3):
            run(batch_of(seed))
        with in_bfloat16():
            rows = rows_in_batches(evaluator, [batch_of(seed) for seed in range(3, 9)]) - {0}  # these give a shape
    assert path_of(evaluator.schedule) == "whole skipping"
    assert len(rows) > 1
    assert rows <= PERMITTED


def test_a_tight_budget_has_fewer_numbers_and_its_baseline_covers_their_code(monkeypatch):
    def baseline_and_rows():
        with wavelet.Wavelet(Tagger(), None, tag, autocast=torch.bfloat16, budget="3MiB") as engine:
            batches = [batch_of(seed, size=96) for seed in range(2)]
            for batch in batches:  # this measures all shapes
                engine.backward(batch)
            rows = rows_in_batches(engine.backward, batches)
        assert path_of(engine.schedule) == "split skipping"
        return engine.plan.baseline_bytes, rows

    monkeypatch.setattr("wavelet.engine.runner.budget.record.resident_bytes", lambda: 2**30)
    baseline, rows = baseline_and_rows()
    assert rows <= PERMITTED_IN_BUDGET
    monkeypatch.setattr(row_counts, "are_rounded", lambda rows: False)
    num_shapes_of_weight, num_products = 2, 3
    assert baseline - baseline_and_rows()[0] >= 1.19 * 2**20 * num_shapes_of_weight * num_products * len(rows)


def test_a_measurement_has_added_rows_even_if_its_own_number_is_permitted():
    """It computes all 32 × 32 tokens, which need no copy, whereas a real batch with a little less does."""
    with wavelet.Wavelet(Tagger(), None, tag, autocast=torch.bfloat16, budget="1x", **WHOLE) as engine:
        with rows_of_products() as rows:
            engine.backward(batch_of(0))
    assert max(rows) == 1280
