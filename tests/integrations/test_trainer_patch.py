"""The switch for libraries that build their own Trainer, against the same library without it."""

from unittest import mock

import pytest
from transformers import Trainer, TrainerCallback

from wavelet.integrations.transformers import WaveletTrainer, patch_trainers

from .compare import PREDICTED, assert_close_weights, assert_same_logs, weights_of
from .test_own_steps import CallsTheAccelerator, make
from .test_transformers import classifier


class LibrarysTrainer(Trainer):
    num_calls = 0

    def train(self, *args, **kwargs):
        self.num_calls += 1
        return super().train(*args, **kwargs)


def trained(kind, folder):
    made = make(kind, folder)
    made.train()
    return made


def assert_trained_alike(plain, patched):
    assert_close_weights(weights_of(classifier()), weights_of(plain.model), weights_of(patched.model))
    assert_same_logs(plain.state.log_history, patched.state.log_history)


@pytest.mark.parametrize("kind", [Trainer, LibrarysTrainer])
def test_an_existing_trainer_runs_in_wavelet_and_keeps_no_trace(tmp_path, kind):
    plain, made = trained(kind, tmp_path), make(kind, tmp_path)
    with patch_trainers(microbatches=2) as patch:
        made.train()
    assert patch.last_schedule.microbatches == 2
    assert patch.last_schedule.saved > 0
    assert_trained_alike(plain, made)
    assert type(made) is kind
    assert vars(made).keys() == vars(plain).keys()
    assert getattr(made, "num_calls", 1) == 1


def test_an_asynchronous_rule_trains_as_with_the_mixin(tmp_path):
    mixed = make(WaveletTrainer, tmp_path, PREDICTED)
    mixed.train()
    with patch_trainers(**PREDICTED) as patch:
        assert_trained_alike(mixed, trained(LibrarysTrainer, tmp_path))
    assert patch.last_schedule.name == "asynchronous"


def test_a_further_call_replaces_the_first_and_undoing_it_restores_the_trainer(tmp_path):
    plain_train = Trainer.train
    with patch_trainers(microbatches=2) as first, patch_trainers(microbatches=4) as second:
        first.undo()
        trained(Trainer, tmp_path)
    assert (first.last_schedule, second.last_schedule.microbatches) == (None, 4)
    assert Trainer.train is plain_train


def test_undoing_leaves_the_later_patch_of_another_library(tmp_path, monkeypatch):
    monkeypatch.setattr(Trainer, "train", Trainer.train)  # which restores it after the test
    with patch_trainers() as patch:
        Trainer.train = theirs = mock.create_autospec(Trainer.train, side_effect=Trainer.train)
    assert trained(Trainer, tmp_path).state.global_step == 3
    assert Trainer.train is theirs
    assert patch.last_schedule is None


def test_a_trainer_with_the_mixin_keeps_its_options(tmp_path):
    made = make(WaveletTrainer, tmp_path, {"microbatches": 2})
    with patch_trainers(microbatches=4) as patch:
        made.train()
    assert (made.last_schedule.microbatches, patch.last_schedule) == (2, None)


def test_an_error_leaves_the_trainer_as_it_was(tmp_path):
    class Fails(TrainerCallback):
        def on_step_end(self, *_, **__):
            raise KeyError("on purpose")

    made = make(LibrarysTrainer, tmp_path)
    made.add_callback(Fails())
    with patch_trainers(), pytest.raises(KeyError, match="on purpose"):
        made.train()
    assert type(made) is LibrarysTrainer
    assert not {"engine", "training_step"} & vars(made).keys()


def test_a_trainers_own_attribute_is_not_overwritten(tmp_path):
    made = make(LibrarysTrainer, tmp_path)
    made.engine = "for generating"
    with patch_trainers(), pytest.warns(UserWarning, match="an attribute 'engine' of its own"):
        made.train()
    assert (made.engine, made.state.global_step) == ("for generating", 3)


def test_a_library_whose_step_runs_its_own_backward_skips_its_padding(tmp_path):
    kind = type("Own", (CallsTheAccelerator, Trainer), {})
    plain = trained(kind, tmp_path)
    with patch_trainers() as patch:
        assert_trained_alike(plain, trained(kind, tmp_path))
    assert patch.last_schedule.computed < 1


def test_a_wrong_option_patches_nothing():
    plain_train = Trainer.train
    with pytest.raises(ValueError, match="set max_grad_norm"):
        patch_trainers(clip_grad_norm=1.0)
    assert Trainer.train is plain_train
