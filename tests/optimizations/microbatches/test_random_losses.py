"""Losses of one to four random terms, on data that drift: every step has the plain loop's gradient.

For a long run: ``python -m tests.optimizations.microbatches.test_random_losses FIRST_SEED END_SEED``.
"""

import copy
import random
import sys
import warnings
from collections import Counter
from functools import cached_property

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from wavelet.devices import move

BATCHES, WORDS, CLASSES = 30, 12, 3
WEIGHTS = torch.tensor([1.0, 1.0, 20.0], dtype=torch.double)


class Tagger(nn.Module):
    """In float64, so that rounding never moves a value across a threshold."""

    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(WORDS, 6, dtype=torch.double)
        self.head = nn.Linear(6, CLASSES, dtype=torch.double)

    def forward(self, batch):
        return self.head(self.words(batch["ids"]).tanh())


class Parts:
    """What the terms are made of."""

    def __init__(self, model, start, batch):
        self.model, self.start, self.batch = model, start, batch
        self.mask, self.classes, self.tags = batch["attention_mask"], batch["classes"], batch["tags"]
        self.tokens, self.positive = model(batch), batch["classes"] == 2
        self.pooled, self.weights = self.pool(self.tokens), WEIGHTS.to(model.head.weight)

    def pool(self, tokens):
        return (tokens * self.mask[..., None]).sum(1) / self.mask.sum(1, keepdim=True)

    @cached_property
    def each(self):
        return F.cross_entropy(self.pooled, self.classes, reduction="none")

    @cached_property
    def hard(self):
        return self.each > 1.0

    @cached_property
    def moved(self):
        """For each position, padding included. It is exactly zero at the first batch."""
        return (self.tokens - self.start(self.batch)).square().sum(-1)

    def divergence(self, reduction):
        return F.kl_div(self.pooled.log_softmax(1), self.pool(self.start(self.batch)).softmax(1), reduction=reduction)

    def tagged(self, **options):
        return F.cross_entropy(self.tokens.transpose(1, 2), self.tags, **options)


TERMS = {
    "samples": [
        lambda p: F.cross_entropy(p.pooled, p.classes),
        lambda p: F.cross_entropy(p.pooled, p.classes, label_smoothing=0.1),
        lambda p: F.mse_loss(p.pooled, p.batch["boxes"]),
        lambda p: (p.each * p.hard).mean(),
        lambda p: p.each[p.positive].sum() / len(p.each),
        lambda p: p.divergence("batchmean"),
        lambda p: p.moved.sum(1).mean(),
    ],
    "tokens": [
        lambda p: p.tagged(),
        lambda p: p.tagged(reduction="sum") / p.mask.sum(),
        lambda p: (p.moved * p.mask).sum() / p.mask.sum(),
        lambda p: p.moved[p.mask.bool()].mean(),
    ],
    "sum": [
        lambda p: p.each.sum(),
        lambda p: p.tagged(reduction="sum") / 64,
        lambda p: p.each[p.positive].sum(),
        lambda p: (p.each * p.hard).sum(),
        lambda p: p.divergence("sum"),
        lambda p: p.moved.sum(),
    ],
    "class weights": [
        lambda p: F.cross_entropy(p.pooled, p.classes, weight=p.weights),
        lambda p: (p.each * p.weights[p.classes]).sum() / p.weights[p.classes].sum(),
    ],
    "penalty": [
        lambda p: sum(each.square().sum() for each in p.model.parameters()),
        lambda p: (p.model.head.weight - p.start.head.weight).abs().mean(),
    ],
    "clamped": [
        lambda p: p.each[p.positive].sum() / p.positive.sum().clamp(min=1),
        lambda p: p.each.sum() / max(1, int(p.positive.sum())),
        lambda p: p.each[p.positive].mean() if p.positive.any() else 0 * p.each.sum(),
        lambda p: (p.each * p.hard).sum() / p.hard.sum().clamp(min=1),
        lambda p: (p.each * p.hard).sum() / (p.hard.sum() + 1e-6),
        lambda p: (p.each * p.positive).sum() / (p.positive.sum() + 1),
        lambda p: p.each.mean() * (1 + p.positive.sum()),
    ],
}
"""By what they are a mean over. Those of the last family add up in some batches at most."""
LINEAR = [sum, lambda terms: sum(terms) / 4, lambda terms: torch.stack(terms).mean(), lambda terms: 1 + sum(terms)]
NONLINEAR = [
    lambda terms: (1 + sum(terms)).sqrt(),
    lambda terms: (sum(terms) - 0.3).abs() + 0.3,
    lambda terms: sum(terms).clamp(max=50),
    lambda terms: sum(terms) + terms[0] * terms[-1],
]


def drifting(draw, batches):
    """The rare class comes, goes or stays rare, and the texts grow or shrink."""
    rates, widths, size = draw.choices([0.0, 0.0, 0.05, 0.5, 1.0], k=2), draw.choices([6, 10, 20], k=2), 16
    for step in range(batches):
        rate, width = (first + (last - first) * step / batches for first, last in (rates, widths))
        size = draw.choice([8, 13]) if draw.random() < 0.03 else size
        mask = torch.arange(int(width)) < torch.randint(2, int(width) + 1, (size, 1))
        yield {
            "ids": torch.randint(1, WORDS, mask.shape) * mask,
            "attention_mask": mask.long(),
            "tags": torch.randint(CLASSES, mask.shape).masked_fill(~mask, -100),
            "classes": torch.where(torch.rand(size) < rate, 2, torch.randint(2, (size,))),
            "boxes": torch.randn(size, CLASSES, dtype=torch.double),
        }


def run_example(seed, device="cpu", batches=BATCHES, **options):
    """Compare every step, and return whether the loss adds up and how many batches were split or, on a GPU, skipped."""
    draw = random.Random(seed)
    torch.manual_seed(seed)
    first = draw.choice([name for name in TERMS if name != "penalty"])
    families = [first, *(first if draw.random() < 0.6 else draw.choice([*TERMS]) for _ in range(draw.randrange(4)))]
    terms = [(draw.choice([1.0, 1.0, 0.1, 1e-4]), draw.choice(TERMS[name])) for name in families]
    root = draw.choice(LINEAR if draw.random() < 0.85 else NONLINEAR)
    others = {*families} - {first} - ({"penalty"} if first != "sum" else set())
    has_constant = root is LINEAR[-1] and first == "sum"  # which each microbatch would add to the loss again
    adds_up = root in LINEAR and first != "clamped" and not others and not has_constant
    dtype = options.get("autocast")  # which leaves float64 alone
    model, tolerance = Tagger().to(device, dtype and torch.float32), 3e-2 if dtype else 1e-5
    start, optimizer = copy.deepcopy(model).requires_grad_(False), torch.optim.Adam(model.parameters(), 0.05)

    def loss(model, batch):
        parts = Parts(model, start, batch)
        return root([factor * term(parts) for factor, term in terms])

    whole, split = [], 0
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for number, batch in enumerate(drifting(draw, batches)):
            batch["boxes"] = batch["boxes"].to(model.head.weight.dtype)
            step = engine.backward(batch)
            with torch.autocast(device, dtype, enabled=bool(dtype)):
                value = loss(model, move(batch, torch.device(device)))
            wanted = torch.autograd.grad(value, list(model.parameters()))
            where = f"seed {seed}, {families}, batch {number}: {engine.schedule}"
            for parameter, each in zip(model.parameters(), wanted, strict=True):
                assert (parameter.grad - each).norm() <= tolerance * each.norm() + 1e-14, where
            assert step.loss == pytest.approx(value.item(), rel=tolerance, abs=1e-12), where
            split += engine.schedule.microbatches > 1 or (device != "cpu" and engine.schedule.trimmed)
            # A check that meets no gradient is undecided, and backs off.
            if engine.schedule.microbatches == 1 and "checked samples is zero" not in where:
                whole.append(where)
            optimizer.step()
            optimizer.zero_grad()
    assert not (adds_up and whole) or device != "cpu", whole[0]
    return adds_up, split


@pytest.mark.ci_cases("12")
@pytest.mark.filterwarnings("ignore::wavelet.ScheduleWarning")
@pytest.mark.parametrize("first", range(0, 48, 12))
def test_every_step_has_the_plain_gradient_and_what_adds_up_is_split(first):
    results = [run_example(seed) for seed in range(first, first + 12)]
    assert (True, BATCHES) in results


if __name__ == "__main__":
    warnings.simplefilter("ignore", wavelet.ScheduleWarning)
    totals = Counter()
    with wavelet.testing.as_large_model():
        for seed in range(int(sys.argv[1]), int(sys.argv[2])):
            try:
                adds_up, split = run_example(seed)
            except AssertionError as error:
                totals["failures"] += 1
                print(error, flush=True)
            else:
                totals.update({"examples": 1, "that add up": adds_up, "split batches": split})
    print(dict(totals))
    sys.exit(totals["failures"] > 0)
