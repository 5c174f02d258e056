"""A model of images and texts gets the image kernels and skips its padding, and tokens never get the images' layout."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import wavelet
from tests.support.texts import WORDS, Text, assert_plain, logits, pooled, texts

from .convolutional.networks import WITH_KERNELS
from .test_channels_last import Layouts

SIZE, CHANNELS = 8, 32


class Captioned(nn.Module):
    def __init__(self):
        super().__init__()
        self.text = Text(depth=1)
        self.first = nn.Sequential(nn.Conv2d(3, CHANNELS, 3, padding=1), nn.GroupNorm(4, CHANNELS), nn.SiLU())
        self.second = nn.Sequential(nn.Conv2d(CHANNELS, CHANNELS, 3, padding=1), nn.GroupNorm(4, CHANNELS), nn.SiLU())
        self.to_channels, self.head = nn.Linear(WORDS, CHANNELS), nn.Linear(CHANNELS, WORDS)
        self.over_tokens = nn.Conv2d(CHANNELS, CHANNELS, (3, 1), padding=(1, 0))

    def see(self, batch):
        return self.second(self.first(batch["pixels"])).mean((2, 3))

    def read(self, batch):
        return self.to_channels(pooled(self.text, batch))


def captioned(seed):
    return {**texts(seed, SIZE), "pixels": torch.randn(SIZE, 3, 6, 5, generator=torch.Generator().manual_seed(seed))}


def masked_mean(values, batch):
    mask = batch["attention_mask"][..., None]
    return (values * mask).sum(1) / mask.sum(1)


def contrastive(model, batch):
    return F.cross_entropy(model.see(batch) @ model.read(batch).T, torch.arange(len(batch["pixels"])))


def conditioned(model, batch):
    """The text scales the images between two convolutions."""
    maps = model.second(model.first(batch["pixels"]) * model.read(batch)[:, :, None, None])
    return F.cross_entropy(model.head(maps.mean((2, 3))), batch["classes"])


def shifted(model, batch):
    """The image is added to each token."""
    tokens = model.to_channels(logits(model.text, batch)) + model.see(batch)[:, None]
    return F.cross_entropy(masked_mean(model.head(F.silu(tokens)), batch), batch["classes"])


def checkpointed(model, batch):
    maps = checkpoint(model.second, model.first(batch["pixels"]), use_reentrant=False)
    return F.cross_entropy(model.head(maps.mean((2, 3)) + model.read(batch)), batch["classes"])


@pytest.mark.parametrize("options", [{}, {"microbatches": 1, "skip": True, "audit": None}], ids=str)
@pytest.mark.parametrize("loss", [contrastive, conditioned, shifted, checkpointed])
def test_both_run_with_the_plain_loops_gradient(loss, options):
    model = Captioned()
    with wavelet.Wavelet(model, None, loss, **options) as engine:
        for seed in range(3):
            assert_plain(engine, model, loss, captioned(seed), path={"whole skipping", "split skipping"})
            assert {*WITH_KERNELS} <= {*engine.schedule.rewritten}, engine.schedule


@pytest.mark.parametrize("budget", ["1GiB", "8MiB"])
def test_both_run_under_a_budget(budget):
    model = Captioned()
    with wavelet.Wavelet(model, None, conditioned, budget=budget) as engine:
        assert_plain(engine, model, conditioned, captioned(0), path={"whole skipping", "split skipping"})
    assert {*WITH_KERNELS} <= {*engine.schedule.rewritten}, engine.schedule


@pytest.mark.parametrize("is_masked", [True, False])
def test_a_convolution_over_tokens_stays_torchs_own(is_masked):
    """Without the mask it reads the padding, which must then be computed."""

    def loss(model, batch):
        tokens = model.to_channels(logits(model.text, batch))
        if is_masked:
            tokens = tokens * batch["attention_mask"][..., None]
        with layouts:
            convolved = model.over_tokens(tokens.transpose(1, 2)[..., None].contiguous())
        features = masked_mean(convolved[..., 0].transpose(1, 2), batch) + model.see(batch)
        return F.cross_entropy(model.head(features), batch["classes"])

    model, layouts = Captioned(), Layouts()
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True) as engine:
        for seed in range(2):
            assert_plain(engine, model, loss, captioned(seed), path="whole skipping" if is_masked else "whole")
    assert {*WITH_KERNELS} <= {*engine.schedule.rewritten}, engine.schedule
    assert any(layouts.are_last) != is_masked
