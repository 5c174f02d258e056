"""State that a replica has for itself gets one warning once it differs from the model's, and other state gets none."""

import warnings
from contextlib import nullcontext

import numpy
import pytest
import torch
from torch import nn

import wavelet
from wavelet.testing import as_large_model

NUM_STEPS, LATE = 11, 9
"""The last look during the run precedes the late step."""


class Settings:
    def __init__(self):
        self.alpha = 1.0


class Stateful(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 4)
        self.queue, self.table, self.settings = [], {"scale": 1.0}, Settings()
        self.counts, self.weights, self.steps = numpy.zeros(2), torch.ones(4), 0
        self.register_buffer("mean", torch.zeros(()))

    def forward(self, inputs):
        scale = self.table["scale"] * self.settings.alpha + len(self.queue) + self.counts.sum() + self.steps
        return self.layer(inputs) * self.weights * scale


def nothing(model, step):
    pass


def warned_of(in_forward=nothing, in_loop=nothing, model=None, **options):
    model = model or Stateful()

    def loss(model, batch):
        in_forward(model, step)
        return model(batch).tanh().mean()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", wavelet.TrainingWarning)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with wavelet.Wavelet(model, optimizer, loss, update="neighbour", **options) as engine:
            for step in range(NUM_STEPS):
                engine.step(torch.ones(8, 4))
                in_loop(model, step)
    return [str(warning.message).split("'")[1] for warning in caught]


def append(model, step):
    model.queue.append(step)


def replace_list(model, step):
    model.queue = [*model.queue[-1:], torch.tensor(step)]


def write_item(model, step):
    model.table["scale"] *= 0.9


def write_object(model, step):
    model.settings.alpha *= 0.9


def write_array(model, step):
    model.counts[0] += 1


def write_tensor(model, step):
    model.weights.mul_(0.9)


def replace_tensor(model, step):
    model.weights = torch.rand(4)


def count(model, step):
    model.steps += 1


CHANGES = {
    append: "model.queue",
    replace_list: "model.queue",
    write_item: "model.table",
    write_object: "model.settings.alpha",
    write_array: "model.counts",
}


@pytest.mark.parametrize("size", [nullcontext, as_large_model])
@pytest.mark.parametrize(("change", "name"), CHANGES.items())
def test_what_each_forward_changes(change, name, size):
    with size():
        assert warned_of(change) == [name]


@pytest.mark.parametrize(
    ("change", "name"), [*CHANGES.items(), (write_tensor, "model.weights"), (count, "model.steps")]
)
def test_what_one_late_forward_changes(change, name):
    assert warned_of(lambda model, step: step == LATE and change(model, step)) == [name]


@pytest.mark.parametrize(
    ("change", "name"), [*CHANGES.items(), (write_tensor, "model.weights"), (replace_tensor, "model.weights")]
)
@pytest.mark.parametrize("when", [3, LATE])
def test_what_the_loop_changes(change, name, when):
    assert warned_of(in_loop=lambda model, step: step == when and change(model, step)) == [name]


@pytest.mark.filterwarnings("ignore::wavelet.ScheduleWarning")
@pytest.mark.parametrize("change", [write_tensor, replace_tensor])
def test_a_tensor_that_no_plain_forward_can_show_to_be_state(change):
    assert warned_of(change, microbatches=2) == ["model.weights"]


def test_an_iterator():
    model = Stateful()
    model.numbers = iter(range(NUM_STEPS))
    assert warned_of(lambda model, step: next(model.numbers), model=model) == ["model.numbers"]


def test_what_passes_between_the_replicas_or_is_no_state():
    outside = []

    def harmless(model, step):
        count(model, step)
        outside.append(step)
        model.mean.add_(1)
        model.last = torch.rand(2)
        model.table.setdefault("made once", 1)

    assert warned_of(harmless) == []
    assert warned_of(in_loop=count) == []
    assert outside == list(range(NUM_STEPS))
