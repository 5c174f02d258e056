"""Losses whose checked samples match by luck, while their operators show that other samples may not."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import Text, assert_plain, pooled, texts

pytestmark = pytest.mark.usefixtures("large_models")
REORDERINGS = {
    "sort": lambda scores: scores.sort(0).values,
    "topk": lambda scores: scores.topk(len(scores), 0).values,
    "flip": lambda scores: scores.flip(0),
    "roll": lambda scores: scores.roll(1, 0),
    "randperm": lambda scores: scores[torch.randperm(len(scores))],
}


def mixing(reorder, now):
    def loss(model, batch):
        scores = pooled(model, batch)
        return F.cross_entropy(scores + now["weight"] * reorder(scores), batch["classes"])

    return loss


@pytest.mark.parametrize("kind", REORDERINGS)
def test_reordering_samples_with_a_weight_of_zero_keeps_the_batch_whole(kind):
    model = Text()
    loss = mixing(REORDERINGS[kind], {"weight": 0.0})
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="whole skipping")
    assert f"applies {kind} across the samples" in engine.schedule.reason


@pytest.mark.parametrize("reorder", [lambda scores: scores.sort(1).values, lambda scores: scores.flip(1)])
def test_reordering_within_each_sample_is_split(reorder):
    model = Text()
    loss = mixing(reorder, {"weight": 0.5})
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, texts(), path="split skipping")
        num_checks = engine.runtime.num_checks
        assert_plain(engine, model, loss, texts(), path="split skipping")
    assert engine.runtime.num_checks == num_checks == 3  # of splitting, of skipping, and the audit


@pytest.mark.parametrize(("others", "path"), [(None, "whole skipping"), (torch.arange(3), "split skipping")])
def test_a_search_for_pairs_that_finds_none_at_first_keeps_the_batch_whole(others, path):
    def loss(model, batch):
        scores, sources = pooled(model, batch), batch["sources"]
        first, second = (sources[:, None] == (sources if others is None else others)).triu(1).nonzero().T
        of_pairs = F.mse_loss(scores[first], scores[second]) if len(first) else 0
        return F.cross_entropy(scores, batch["classes"]) + of_pairs

    model = Text()
    with wavelet.Wavelet(model, None, loss) as engine:
        assert_plain(engine, model, loss, {**texts(), "sources": 5 + torch.arange(12)}, path=path)
    assert ("a pairwise comparison across the samples" in engine.schedule.reason) == (others is None)


def frames(shorter):
    mask = (torch.arange(100) < torch.arange(40, 101, 4)[:, None] - shorter).long()
    return {"frames": torch.randn(16, 100, 8) * mask[..., None], "attention_mask": mask, "labels": torch.arange(16) % 4}


def halving(kind):
    if kind == "convolution":
        return nn.Conv1d(8, 8, 3, 2, 1)
    if kind == "padded first":
        return nn.Sequential(nn.ConstantPad1d(1, 0.0), nn.Conv1d(8, 8, 3, 2))
    return nn.Sequential(nn.Conv1d(8, 8, 1), nn.AvgPool1d(2, ceil_mode=True))


def listening(model, batch, mask):
    features = model[0](batch["frames"].transpose(1, 2))
    mask = mask[:, None, : features.size(2)]
    return F.cross_entropy(model[1]((features * mask).sum(2) / mask.sum(2)), batch["labels"])


@pytest.mark.parametrize("kind", ["convolution", "padded first", "pooling"])
def test_strided_windows_that_see_the_padding_at_some_lengths_keep_it(kind):
    def loss(model, batch):
        return listening(model, batch, batch["attention_mask"][:, ::4])

    model = nn.ModuleList([nn.Sequential(halving(kind), nn.GELU(), halving(kind)), nn.Linear(8, 4)])
    with wavelet.Wavelet(model, None, loss) as engine:
        for shorter in (0, 2, 3):
            assert_plain(engine, model, loss, frames(shorter), path="split")
    assert "a strided convolution or pooling" in engine.schedule.reason


def test_strided_windows_that_stay_within_the_samples_are_trimmed():
    def loss(model, batch):
        return listening(model, batch, batch["attention_mask"][:, 2::2])  # a window is real if its last frame is

    model = nn.ModuleList([nn.Conv1d(8, 8, 3, 2), nn.Linear(8, 4)])
    with wavelet.Wavelet(model, None, loss) as engine:
        for shorter in (0, 3):
            assert_plain(engine, model, loss, frames(shorter), path="split trimmed")
