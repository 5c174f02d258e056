"""What one wave's runner finds holds for the others, and a batch that fails is judged by a plain run in the runner."""

import warnings

import pytest
import torch
from torch import nn

import wavelet
from tests.engine.asynchronous.test_fast_path import (
    assert_same_updates,
    assert_skip,
    classify_images,
    convolutional,
    images,
    make,
    serial,
    train,
)
from tests.support import models
from tests.support.logs import Log
from tests.support.texts import Text, classify, texts

pytestmark = pytest.mark.usefixtures("large_models")
NUM_STEPS = 6


def test_once_one_wave_needs_a_single_call_of_the_loss_all_do():
    def loss(model, batch):
        if step in (2, 5):  # one batch of each wave
            assert model.unused.weight.grad is None
        return classify(model, batch)

    model, batches, schedules = Text(depth=1), list(map(texts, range(NUM_STEPS))), []
    with warnings.catch_warnings(record=True) as caught, make(model, loss, update="neighbour") as engine:
        warnings.simplefilter("always", wavelet.ScheduleWarning)
        for step in range(NUM_STEPS):
            engine.step(batches[step])
            schedules.append(engine.schedule)
    assert_skip(schedules[:2])
    assert [schedule.overlap for schedule in schedules[3:]] == ["backward"] * 3
    assert caught
    assert all("reads the .grad" in str(warning.message) for warning in caught)
    wanted = serial(Text(depth=1), classify, [batches], "neighbour")
    assert_same_updates(Text(depth=1), models.trained_weights(model), wanted)


class Counter(nn.Module):
    def __init__(self):
        super().__init__()
        self.count = 0

    def forward(self, increment):
        self.count += increment


def test_a_module_outside_the_model_is_watched_by_a_wave_that_has_run_no_check():
    """It first changes in the second wave's batch, whose microbatches would each advance it."""

    def loss(model, batch):
        hidden[0](int(step == 1))
        return classify(model, batch)

    hidden = Log([Counter()])  # so that only a call shows it
    with make(Text(depth=1), loss, update="neighbour") as engine:
        step = 0
        engine.step(texts())
        assert engine.schedule.microbatches > 1
        step = 1
        engine.step(texts())
    assert hidden[0].count == 1


def test_an_error_that_the_plain_loop_has_too_costs_no_kernel_and_no_audit():
    def loss(model, batch):
        return classify_images(model, batch) * (1 / divisor)

    torch.set_num_threads(1)  # with more, the runner has a second wave, and keeps even a batch without kernels
    model, batches, audited = convolutional(), list(map(images, range(NUM_STEPS))), []
    with make(model, loss, update="neighbour", audit=2) as engine:
        for step, batch in enumerate(batches):
            if step == 3:
                divisor = 0
                with pytest.raises(ZeroDivisionError):
                    engine.step(batch)
            divisor = 1
            engine.step(batch)
            assert "fast convolutions" in engine.schedule.rewritten, engine.schedule
            audited.append(engine.schedule.audit.batch)
    assert audited == [0, 0, 2, 2, 4, 4]
    wanted = serial(convolutional(), classify_images, [batches], "neighbour")
    assert_same_updates(convolutional(), models.trained_weights(model), wanted)


def test_in_the_users_own_loop_the_tensors_of_every_module_are_watched_first():
    model, batches = Text(depth=1), list(map(texts, range(NUM_STEPS)))
    model.layers[0].table = torch.ones(2)
    found, schedules, _ = train(model, classify, batches, update="neighbour")
    assert all("'layers.0.table' carries state" in schedule.reason for schedule in schedules[:4])
    assert [schedule.overlap for schedule in schedules[:4]] == ["backward"] * 4
    assert_skip(schedules[4:])
    assert_same_updates(model, found, serial(model, classify, [batches], "neighbour"))
