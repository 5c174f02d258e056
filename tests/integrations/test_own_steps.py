"""Trainers whose own ``training_step`` runs a backward that Wavelet does not see."""

import pytest
import torch
from transformers import Trainer

import wavelet
from wavelet.integrations.transformers import WaveletMixin, WaveletTrainer

from .compare import PREDICTED, SPLIT, assert_close_weights, weights_of
from .test_transformers import SecondBackward, classes, classifier, trainer


class CallsTheAccelerator:
    def training_step(self, model, inputs, num_items_in_batch=None):
        loss = self.compute_loss(model.train(), self._prepare_inputs(inputs))
        self.accelerator.backward(loss)
        return loss.detach()


class CallsBackward:
    def training_step(self, model, inputs, num_items_in_batch=None):
        loss = model.train()(**inputs).loss
        loss.backward()
        return loss.detach()


class SkipsEveryOtherBatch:
    def training_step(self, *args):
        return super().training_step(*args) if self.state.global_step % 2 else torch.zeros(())


def below(step):
    return type("Below", (step, WaveletTrainer), {})


def above(step):
    return type("Above", (WaveletMixin, step, Trainer), {})


def make(kind, folder, options=None):
    arguments = {"optim": "sgd", "learning_rate": 0.3, "num_train_epochs": 1}
    return trainer(kind, folder, classifier(), classes(24), options=options, **arguments)


@pytest.mark.parametrize("derive", [below, above])
@pytest.mark.parametrize("step", [CallsTheAccelerator, CallsBackward])
def test_a_step_with_its_own_backward_skips_its_padding(tmp_path, step, derive):
    plain, made = make(type("Plain", (step, Trainer), {}), tmp_path), make(derive(step), tmp_path)
    start = weights_of(plain.model)
    plain.train()
    made.train()
    assert made.last_schedule.computed < 1
    assert_close_weights(start, weights_of(plain.model), weights_of(made.model))


@pytest.mark.parametrize("derive", [below, above])
@pytest.mark.parametrize("step", [CallsTheAccelerator, CallsBackward])
def test_it_gets_no_microbatches_and_is_told_so_once(tmp_path, step, derive):
    plain, made = make(type("Plain", (step, Trainer), {}), tmp_path), make(derive(step), tmp_path, SPLIT)
    start = weights_of(plain.model)
    plain.train()
    with pytest.warns(wavelet.ScheduleWarning, match="move its code into compute_loss") as caught:
        made.train()
    assert [warning.category for warning in caught].count(wavelet.ScheduleWarning) == 1
    assert made.last_schedule.microbatches == 1
    assert_close_weights(start, weights_of(plain.model), weights_of(made.model))


@pytest.mark.parametrize("step", [CallsTheAccelerator, CallsBackward])
def test_its_budget_is_refused_before_any_update(tmp_path, step):
    made = make(below(step), tmp_path, {"budget": "1GiB"})
    with pytest.raises(ValueError, match="budget= cannot hold, because the trainer's own training_step"):
        made.train()
    assert torch.equal(weights_of(made.model), weights_of(classifier()))


def test_a_step_that_skips_a_batch_bypasses_nothing(tmp_path):
    made = make(below(SkipsEveryOtherBatch), tmp_path, {"budget": "1GiB"})
    made.train()
    assert made.state.global_step == 3


def test_a_budget_warns_of_a_second_backward(tmp_path):
    made = make(below(SecondBackward), tmp_path, {"budget": "1GiB"})
    with pytest.warns(wavelet.BudgetWarning, match="does not bound the further backward"):
        made.train()


@pytest.mark.parametrize(
    ("derive", "step"),
    [
        (below, CallsTheAccelerator),
        (below, CallsBackward),
        (above, CallsBackward),
        (below, SecondBackward),
        (above, SecondBackward),
    ],
)
def test_an_asynchronous_rule_refuses_a_backward_that_it_would_lose(tmp_path, derive, step):
    with pytest.raises(ValueError, match="a backward of its own"):
        make(derive(step), tmp_path, PREDICTED).train()
