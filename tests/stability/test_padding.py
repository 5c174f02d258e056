"""With the real thresholds, each batch is weighed by its own padding, whatever came before it."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import wavelet
from tests.support.texts import assert_close, gradients

SIZE, WIDTH = 16, 48
"""A forward has 3 GFLOP, which is enough for skipping and too little for microbatches."""
LENGTHS = {
    "none": [WIDTH] * SIZE,
    "little": [WIDTH] + [WIDTH - 4] * (SIZE - 1),
    "much": [WIDTH] + [12] * (SIZE - 1),
}


def model_of(inputs):
    torch.manual_seed(0)
    first = nn.Embedding(50, 256, padding_idx=0) if inputs == "ids" else nn.Linear(8, 256)
    return nn.Sequential(first, nn.Linear(256, 4096), nn.GELU(), nn.Linear(4096, 256))


def batch_of(inputs, padding):
    mask = torch.arange(WIDTH) < torch.tensor(LENGTHS[padding])[:, None]
    ids = (torch.arange(SIZE)[:, None] + torch.arange(WIDTH)) % 49 + 1  # they share no prefix
    values = ids * mask if inputs == "ids" else torch.randn(SIZE, WIDTH, 8) * mask[..., None]
    return {"inputs": values, "attention_mask": mask.long(), "labels": torch.arange(SIZE)}


def loss(model, batch):
    mask = batch["attention_mask"][..., None]
    return F.cross_entropy((model(batch["inputs"]) * mask).sum(1) / mask.sum(1), batch["labels"])


def time_first_loss(model, batch):
    return loss(lambda ids: model[1:](model[0](ids).transpose(0, 1)).transpose(0, 1), batch)


def train(inputs, paddings, state=None, loss=loss):
    """Compare each gradient with the plain loop's. Return the schedules and the engine's state."""
    model, schedules = model_of(inputs), []
    plain = copy.deepcopy(model)
    with wavelet.Wavelet(model, None, loss) as engine:
        if state is not None:
            engine.load_state_dict(state)
        for padding in paddings:
            batch = batch_of(inputs, padding)
            engine.backward(batch)
            loss(plain, batch).backward()
            assert_close(gradients(model), gradients(plain))
            schedules.append(engine.schedule)
        return schedules, engine.state_dict()


def saved(schedules):
    return [round(schedule.saved, 1) for schedule in schedules]


@pytest.mark.parametrize("inputs", ["ids", "features"])
@pytest.mark.parametrize("other", ["none", "little"])
def test_only_its_own_padding_decides_whether_a_batch_skips(inputs, other):
    schedules, _ = train(inputs, [other, other, "much", other, other, "much"])
    assert saved(schedules) == [0, 0, 0.7, 0, 0, 0.7]


@pytest.mark.parametrize("before", ["little", "much"])
def test_a_resumed_run_weighs_its_batches_alike(before):
    _, state = train("ids", [before])
    schedules, _ = train("ids", ["little", "much"], state)
    assert saved(schedules) == [0, 0.7]


def test_a_time_first_model_is_not_told_that_it_lacks_padding():
    schedules, _ = train("ids", ["much"] * 3, loss=time_first_loss)
    for schedule in schedules:
        assert "skipping: off, because no linear layer gets the padded tokens in their order" in schedule.explain()
