"""What looks like a dependence on the padding, but is none, still skips. What is one does not."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import WORDS, Text, assert_plain, logits, texts
from wavelet.optimizations.skipping import rows


def run(loss, path, model=None, tolerance=1e-5):
    model = model or Text()
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        assert_plain(engine, model, loss, texts(), tolerance, path=path)
    return engine.schedule.reason


def masked_mean(values, batch):
    return (values * batch["attention_mask"][..., None]).mean()


def entropy(model, batch):
    return masked_mean(logits(model, batch).softmax(-1).log(), batch)


def binary(model, batch):
    chances = logits(model, batch).sigmoid()
    return masked_mean(F.binary_cross_entropy(chances, torch.ones(chances.shape), reduction="none"), batch)


@pytest.mark.parametrize("loss", [entropy, binary])
def test_a_loss_that_cannot_take_outliers_skips(loss):
    run(loss, "whole skipping")


def test_microbatches_of_such_a_loss_skip_too():
    def loss(model, batch):
        mask = batch["attention_mask"][..., None]
        roots = logits(model, batch).tanh().flip(2).add(1.5).sqrt()  # for outliers, its gradient of zero is NaN
        return torch.where(mask == 1, roots, 0).sum() / mask.sum()

    model = Text()
    with wavelet.Wavelet(model, None, loss, microbatches=4, waves=1, skip=True) as engine:
        assert_plain(engine, model, loss, texts(size=32), path="split skipping")


def test_a_maximum_over_the_padding_still_shows_beside_such_a_loss():
    def loss(model, batch):
        largest = F.linear(table(batch["ids"]), torch.eye(WORDS)).amax(1)
        return entropy(model, batch) * largest.mean()

    # The padding's own features are the smallest, so only the check's made-up ones can win.
    table = nn.Embedding.from_pretrained(torch.eye(WORDS).index_fill(0, torch.tensor(0), -1))
    assert "depends on the padding" in run(loss, "whole")


@pytest.mark.parametrize(("cancels", "path"), [(True, "whole skipping"), (False, "whole")])
@pytest.mark.without_audits("the guard must notice it by itself, and an audit would cover for it")
def test_a_small_difference_passes_only_if_rounding_moves_the_plain_gradient_as_far(cancels, path, monkeypatch):
    def loss(model, batch):
        offset = torch.full((WORDS,), 3000.0 * cancels)  # adding and subtracting it loses the last bits
        return masked_mean((F.linear(logits(model, batch), torch.eye(WORDS), offset) - offset).square(), batch)

    unpacked = rows.TokenRows.unpacked
    monkeypatch.setattr(rows.TokenRows, "unpacked", lambda packed: unpacked(packed) * (1 + 1e-4))
    run(loss, path, tolerance=1e-3)


def test_noise_from_torchs_generator_is_the_same_on_both_sides_of_an_audit():
    def loss(model, batch):
        return masked_mean(logits(model, batch).square() * (1 + 1e-3 * torch.randn(WORDS)), batch)

    run(loss, "whole skipping", tolerance=1e-2)


@pytest.mark.parametrize(("dim", "path"), [(-1, "whole skipping"), (0, "whole")])
def test_a_router_may_rank_within_groups_of_experts_but_not_across_tokens(dim, path):
    def loss(model, batch):
        scores = logits(model, batch)
        ranked = scores[..., :20].reshape(-1, 4, 5).sort(dim=dim).values[..., -2:]
        return masked_mean(ranked.reshape(*scores.shape[:2], -1).square(), batch)

    assert ("as a router does" in run(loss, path)) == (dim == 0)


@pytest.mark.parametrize(("by_mask", "path"), [(True, "whole skipping"), (False, "whole")])
def test_real_tokens_may_be_edited_in_place_unless_a_view_of_them_is_held(by_mask, path):
    def loss(model, batch):
        scores = logits(model, batch)
        where = batch["ids"] > 10 if by_mask else (slice(None), torch.tensor(0))
        scores[where] = scores[where] + scores[where].tanh()
        return masked_mean(scores.square(), batch)

    run(loss, path)
