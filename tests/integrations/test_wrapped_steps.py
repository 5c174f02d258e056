"""Wrappers and patches around the Trainer's step see each batch run inside them, and its log counts each batch."""

import functools

import pytest
import torch
import transformers
from transformers import Trainer, TrainerCallback

import wavelet

from .compare import SPLIT, assert_trains_alike
from .test_transformers import IGNORED, classes, classifier, trainer

pytestmark = pytest.mark.usefixtures("large_models")
ARGUMENTS = {"gradient_accumulation_steps": 3, "optim": "sgd", "learning_rate": 0.1, "num_train_epochs": 1}
PLAIN_STEP = Trainer.training_step
whole_and_split = pytest.mark.parametrize("options", [{}, SPLIT], ids=["whole", "split"])


def with_shifted_weights(step, model):
    """Return a wrapper under which each batch has other weights."""
    weight, shifts = next(model.parameters()), iter(range(99))

    @functools.wraps(step)
    def wrapper(*args, **kwargs):
        shift = 0.1 * next(shifts)
        weight.data += shift
        result = step(*args, **kwargs)
        weight.data -= shift
        return result

    return wrapper


def on_the_instance(made, monkeypatch):
    made.training_step = with_shifted_weights(made.training_step, made.model)


def from_a_callback(made, monkeypatch):
    class Wraps(TrainerCallback):
        def on_train_begin(self, *_, **__):
            on_the_instance(made, monkeypatch)

    made.add_callback(Wraps())


def on_the_class(made, monkeypatch):
    monkeypatch.setattr(Trainer, "training_step", with_shifted_weights(PLAIN_STEP, made.model))


def around_the_inputs(made, monkeypatch):
    def prepare(inputs):
        weight.data *= 0.9
        return plain(inputs)

    weight, plain = next(made.model.parameters()), made._prepare_inputs
    made._prepare_inputs = prepare


def compare(folder, change, monkeypatch, options):
    def make(kind):
        made = trainer(kind, folder, classifier(), classes(), **ARGUMENTS)
        change(made, monkeypatch)
        return made

    return assert_trains_alike(Trainer, make, options)[-1]


@whole_and_split
@pytest.mark.parametrize("change", [on_the_instance, from_a_callback, on_the_class, around_the_inputs])
def test_a_batch_runs_inside_the_wrapper_and_still_skips(tmp_path, monkeypatch, change, options):
    schedule = compare(tmp_path, change, monkeypatch, options)
    assert schedule.computed < 1
    assert (schedule.microbatches > 1) == bool(options)


@whole_and_split
def test_a_loss_that_a_callback_wraps_is_the_one_that_runs(tmp_path, monkeypatch, options):
    def change(made, _):
        class Wraps(TrainerCallback):
            def on_train_begin(self, *_, **__):
                loss = made.compute_loss
                made.compute_loss = lambda *args, **kwargs: 3 * loss(*args, **kwargs)

        made.add_callback(Wraps())

    assert compare(tmp_path, change, monkeypatch, options).computed < 1


def test_a_wrapper_around_the_backward_gets_the_real_loss_and_gradient(tmp_path, monkeypatch):
    def change(made, _):
        def backward(loss, **kwargs):
            plain(loss.square(), **kwargs)
            made.model.classifier.weight.grad.clamp_(min=0)

        plain = made.accelerator.backward
        made.accelerator.backward = backward

    assert compare(tmp_path, change, monkeypatch, {}).computed < 1
    with pytest.warns(wavelet.ScheduleWarning, match="a wrapper around accelerator.backward"):
        compare(tmp_path, change, monkeypatch, SPLIT)


@pytest.mark.parametrize("logging_steps", [1, 2])
def test_only_the_batch_whose_loss_is_nan_is_left_out_of_the_log(tmp_path, logging_steps):
    def make(kind):
        torch.manual_seed(0)
        model = transformers.BertForTokenClassification(classifier().config)
        rows = torch.randint(50, (12, 12))
        labels = [row % 2 if number % 4 else torch.full_like(row, IGNORED) for number, row in enumerate(rows)]
        data = [{"input_ids": row, "labels": label} for row, label in zip(rows, labels, strict=True)]
        return trainer(
            kind, tmp_path, model, data, per_device_train_batch_size=1, logging_steps=logging_steps, **ARGUMENTS
        )

    assert_trains_alike(Trainer, make)
