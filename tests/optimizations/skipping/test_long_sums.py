"""A head's gradient is as accurate for a few labelled tokens as in the plain loop, which computes all."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import WORDS, assert_plain, texts

CLASSES, WIDTH = 50_000, 64


@pytest.mark.parametrize("trains_head", [False, True])
@pytest.mark.parametrize("chunk_loss", [False, True])
def test_the_many_small_probabilities_are_not_lost(trains_head, chunk_loss):
    def loss(model, batch):
        return F.cross_entropy(model(batch["ids"]).flatten(0, 1), batch["labels"].flatten())

    torch.manual_seed(0)
    head = nn.Linear(WIDTH, CLASSES, bias=False).requires_grad_(trains_head)
    nn.init.normal_(head.weight, mean=1, std=0.5)  # as in pretrained heads, the rows have a common part, which cancels
    model = nn.Sequential(nn.Embedding(WORDS, WIDTH), head)
    batch = texts(0, 2, longest=30)
    batch["labels"] = torch.full_like(batch["ids"], -100).index_fill(1, torch.tensor(0), 7)
    with wavelet.Wavelet(model, None, loss, microbatches=1, skip=True, chunk_loss=chunk_loss) as engine:
        assert_plain(engine, model, loss, batch, path="whole skipping")
    assert engine.schedule.computed == pytest.approx(2 / batch["ids"].numel())
