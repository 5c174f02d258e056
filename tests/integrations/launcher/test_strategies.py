"""``wavelet.patch()`` with Lightning, against the same code without the patch."""

import pickle
from contextlib import nullcontext
from functools import wraps
from unittest import mock

import pytest
import pytorch_lightning
import torch
from lightning.pytorch import Callback
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.strategies.launchers import subprocess_script

import wavelet
from tests.exchange.ranks import command
from tests.integrations.compare import assert_close_weights, weights_of
from wavelet.integrations.launcher.patch import CommandPatch
from wavelet.integrations.lightning import WaveletStrategy
from wavelet.testing import as_large_model

from .lightning_script import NUM_BATCHES, Language, Steps, make_trainer

pytestmark = [
    pytest.mark.usefixtures("large_models"),
    pytest.mark.filterwarnings("ignore:.*does not have many workers"),
]


def without_engine():
    return mock.patch("wavelet.integrations.gradient.Wavelet", side_effect=RuntimeError("no threads"))


def compare(kind=Language, make=make_trainer):
    """Return the last schedule under the patch, and both modules."""
    plain, patched = kind(), kind()
    make().fit(plain)
    with wavelet.patch() as patch:
        make().fit(patched)
    assert_close_weights(*map(weights_of, (kind(), plain, patched)))
    torch.testing.assert_close(patched.trainer.callback_metrics, plain.trainer.callback_metrics)
    assert type(patched.trainer.strategy) is type(plain.trainer.strategy)
    assert vars(patched.trainer.strategy).keys() == vars(plain.trainer.strategy).keys()
    return patch.last_schedule, plain, patched


def test_both_packages_gain_beside_a_logger_and_a_progress_bar(tmp_path, summary):
    other = type("Other", (Steps, pytorch_lightning.LightningModule), {})
    assert compare(make=lambda: make_trainer(logger=CSVLogger(tmp_path), enable_progress_bar=True))[0].computed < 1
    assert compare(other, lambda: make_trainer(pytorch_lightning.Trainer))[0].computed < 1
    assert "optimized 8 of 8 training batches: skipping in 8" in summary()


class Derived(SingleDeviceStrategy):
    pass


@pytest.mark.parametrize("kind", [SingleDeviceStrategy, Derived])
def test_the_scripts_own_strategy_is_left_alone(summary, kind):
    assert compare(make=lambda: make_trainer(strategy=kind()))[0] is None
    assert f"the script's own strategy, {kind.__name__}." in summary()


def test_a_default_strategy_with_a_replaced_method_is_left_alone(summary):
    def make():
        trainer = make_trainer()
        trainer.strategy.training_step = mock.Mock(wraps=trainer.strategy.training_step)
        return trainer

    assert compare(make=make)[0] is None
    assert "training_step() the script has replaced" in summary()


def test_the_summary_names_spawned_ranks(summary):
    with wavelet.patch():
        make_trainer(strategy="ddp_spawn", devices=2)
    assert "forks or spawns" in summary()


def test_wavelets_own_strategy_keeps_its_options(summary):
    *_, patched = compare(make=lambda: make_trainer(strategy=WaveletStrategy(microbatches=2)))
    assert patched.trainer.strategy.last_schedule.microbatches == 2
    assert "optimized 4 of 4" in summary()


def test_where_the_engine_cannot_start_the_script_runs_as_it_is(summary):
    with without_engine():
        assert compare()[0] is None
    assert "RuntimeError (no threads)" in summary()


def test_a_step_uses_its_logger_once_for_each_batch(tmp_path):
    class Logs(Language):
        def training_step(self, batch, batch_idx):
            self.logger.log_metrics({"samples": len(batch["ids"])}, batch_idx)
            return super().training_step(batch, batch_idx)

    with pytest.warns(wavelet.ScheduleWarning, match="logger.log_metrics"):
        compare(Logs, lambda: make_trainer(logger=CSVLogger(tmp_path)))
    plain, patched = (path.read_text() for path in tmp_path.rglob("metrics.csv"))
    assert plain == patched
    assert len(plain.splitlines()) == 1 + NUM_BATCHES


def test_a_decorator_that_also_surrounds_a_running_hook_counts_each_step_once():
    calls = []

    def counted(method):
        @wraps(method)
        def count(*args, **kwargs):
            calls.append(method.__name__)
            return method(*args, **kwargs)

        return count

    class Counts(Language):
        training_step = counted(Language.training_step)
        optimizer_step = counted(Language.optimizer_step)

    assert compare(Counts)[0].computed < 1
    assert calls == 2 * NUM_BATCHES * ["optimizer_step", "training_step"]


class Edits(Language):
    def training_step(self, batch, batch_idx):
        batch["size"] = len(batch["ids"])
        return super().training_step(batch, batch_idx)


def test_an_edit_of_the_batch_costs_the_gain_only_if_a_hook_reads_the_batch():
    class Reads(Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            module.log("size", float(batch.get("size", 0)))

    with pytest.warns(wavelet.ScheduleWarning, match="edits a batch"):
        compare(Edits, lambda: make_trainer(callbacks=Reads()))
    assert compare(Edits, lambda: make_trainer(enable_progress_bar=True))[0].computed < 1
    assert compare(Language, lambda: make_trainer(callbacks=Reads()))[0].computed < 1


@pytest.mark.parametrize("strategy", ["auto", "wavelet"])
def test_resuming_leaves_the_random_state_alone(tmp_path, strategy):
    class Draws(Language):
        def on_train_start(self):
            self.drawn = torch.rand(()).item()

        def on_train_end(self):
            if self.current_epoch == 1:
                self.trainer.save_checkpoint(tmp_path / "saved")

    with wavelet.patch():
        make_trainer(strategy=strategy).fit(Draws())
    assert ("wavelet" in torch.load(tmp_path / "saved")["optimizer_states"][0]) == (strategy == "wavelet")
    drawn = set()
    for context in (nullcontext, wavelet.patch):
        with context() as patch:
            make_trainer(max_epochs=2).fit(module := Draws(), ckpt_path=tmp_path / "saved")
        drawn.add(module.drawn)
    assert len(drawn) == 1
    assert patch.last_schedule.computed < 1


class CopiesAndFails(Language):
    def on_train_batch_end(self, *_):
        pickle.loads(pickle.dumps(self.trainer.strategy))
        raise KeyError("on purpose")


def test_an_existing_trainer_can_be_pickled_and_an_error_leaves_it_as_it_was():
    trainer = make_trainer()
    with wavelet.patch() as patch, pytest.raises(KeyError, match="on purpose"):
        trainer.fit(CopiesAndFails())
    assert patch.last_schedule.computed < 1
    assert type(trainer.strategy) is SingleDeviceStrategy


def test_ranks_that_restart_under_hydra_get_the_launcher(monkeypatch):
    monkeypatch.setattr(subprocess_script, "_hydra_subprocess_cmd", lambda _: (["python", "-m", "train"], "folder"))
    with CommandPatch({}, ["--budget=1x"]):
        words, folder = subprocess_script._hydra_subprocess_cmd(1)
    assert (" ".join(words), folder) == ("python -m wavelet run --budget=1x -m train", "folder")


def on_ranks():
    with as_large_model():
        assert compare(make=lambda: make_trainer(devices=2, strategy="ddp"))[0].computed < 1
    with without_engine():
        assert compare(make=lambda: make_trainer(devices=2))[0] is None


@pytest.mark.distributed
def test_two_ranks_gain_and_get_ddp_back_if_no_engine_starts():
    command(function=on_ranks)
