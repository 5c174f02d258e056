"""With the real thresholds, each batch is weighed by its own padding, whatever came before it."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import assert_close, gradients

SIZE, WIDTH = 16, 48
"""A forward has 3 GFLOP, which is enough for skipping."""
LENGTHS = {
    "none": [WIDTH] * SIZE,
    "little": [WIDTH] + [WIDTH - 4] * (SIZE - 1),
    "much": [WIDTH] + [12] * (SIZE - 1),
}


def model_of():
    torch.manual_seed(0)
    first = nn.Embedding(50, 256, padding_idx=0)
    return nn.Sequential(first, nn.Linear(256, 4096), nn.GELU(), nn.Linear(4096, 256))


def batch_of(padding):
    mask = torch.arange(WIDTH) < torch.tensor(LENGTHS[padding])[:, None]
    ids = (torch.arange(SIZE)[:, None] + torch.arange(WIDTH)) % 49 + 1
    return {"inputs": ids * mask, "attention_mask": mask.long(), "labels": torch.arange(SIZE)}


def loss(model, batch):
    mask = batch["attention_mask"][..., None]
    return F.cross_entropy((model(batch["inputs"]) * mask).sum(1) / mask.sum(1), batch["labels"])


def time_first_loss(model, batch):
    return loss(lambda ids: model[1:](model[0](ids).transpose(0, 1)).transpose(0, 1), batch)


def train(paddings, loss=loss):
    """Compare each gradient with the plain loop's, and return the schedules."""
    model, schedules = model_of(), []
    plain = copy.deepcopy(model)
    with wavelet.Wavelet(model, None, loss) as engine:
        for padding in paddings:
            batch = batch_of(padding)
            engine.backward(batch)
            loss(plain, batch).backward()
            assert_close(gradients(model), gradients(plain))
            schedules.append(engine.schedule)
    return schedules


def saved(schedules):
    return [round(schedule.saved, 1) for schedule in schedules]


@pytest.mark.parametrize(("other", "share"), [("none", 0), ("little", 0.1)])
def test_only_its_own_padding_decides_what_a_batch_skips(other, share):
    assert saved(train([other, other, "much", other, other, "much"])) == [share, share, 0.7] * 2


def test_a_time_first_model_skips_too():
    assert saved(train(["much"] * 3, loss=time_first_loss)) == [0.7] * 3
