"""``wavelet.patch()`` with Lightning, against the same code without the patch."""

import pickle
from contextlib import nullcontext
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


def compare(kind=Language, make=make_trainer, **options):
    """Return the last schedule under the patch, and both modules."""
    plain, patched = kind(), kind()
    make().fit(plain)
    with wavelet.patch(**options) as patch:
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
    assert "Optimized forwards: 8\n" in summary()


def test_a_budget_gives_it_an_engine(summary):
    assert compare(budget="2GiB")[0].computed < 1
    assert "optimized 4 of 4 training batches: skipping in 4" in summary()


def assert_gains_without_its_budget(cause, make=make_trainer):
    with pytest.warns(wavelet.BudgetWarning, match=cause):
        assert compare(make=make, budget="2GiB")[0].computed < 1


class Derived(SingleDeviceStrategy):
    pass


@pytest.mark.parametrize("kind", [SingleDeviceStrategy, Derived])
def test_the_scripts_own_strategy_stays(kind):
    assert_gains_without_its_budget(f"own strategy, {kind.__name__}", lambda: make_trainer(strategy=kind()))


def test_a_default_strategy_with_a_replaced_method_stays():
    def make():
        trainer = make_trainer()
        trainer.strategy.training_step = mock.Mock(wraps=trainer.strategy.training_step)
        return trainer

    assert_gains_without_its_budget("the script has replaced", make)


def test_spawned_ranks_get_no_budget():
    with wavelet.patch(budget="2GiB"), pytest.warns(wavelet.BudgetWarning, match="forks or spawns"):
        make_trainer(strategy="ddp_spawn", devices=2)


def test_wavelets_own_strategy_keeps_its_options(summary):
    *_, patched = compare(make=lambda: make_trainer(strategy=WaveletStrategy(microbatches=2)))
    assert patched.trainer.strategy.last_schedule.microbatches == 2
    assert "optimized 4 of 4" in summary()


def test_where_the_engine_cannot_start_the_script_gains_without_its_budget():
    with without_engine():
        assert_gains_without_its_budget("no threads")


def test_a_step_uses_its_logger_once_for_each_batch(tmp_path):
    class Logs(Language):
        def training_step(self, batch, batch_idx):
            self.logger.log_metrics({"samples": len(batch["ids"])}, batch_idx)
            return super().training_step(batch, batch_idx)

    assert compare(Logs, lambda: make_trainer(logger=CSVLogger(tmp_path)))[0].computed < 1
    plain, patched = (path.read_text() for path in tmp_path.rglob("metrics.csv"))
    assert plain == patched
    assert len(plain.splitlines()) == 1 + NUM_BATCHES


class Edits(Language):
    def training_step(self, batch, batch_idx):
        batch["size"] = len(batch["ids"])
        return super().training_step(batch, batch_idx)


def test_a_hook_reads_the_steps_edit_of_the_batch():
    class Reads(Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            module.log("size", float(batch.get("size", 0)))

    assert compare(Edits, lambda: make_trainer(callbacks=Reads()))[0].computed < 1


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
    with wavelet.patch(budget="2GiB") as patch, pytest.raises(KeyError, match="on purpose"):
        trainer.fit(CopiesAndFails())
    assert patch.last_schedule.computed < 1
    assert type(trainer.strategy) is SingleDeviceStrategy


def test_ranks_that_restart_under_hydra_get_the_launcher(monkeypatch):
    monkeypatch.setattr(subprocess_script, "_hydra_subprocess_cmd", lambda _: (["python", "-m", "train"], "folder"))
    with CommandPatch({"budget": "1x", "chunk_loss": False}):
        words, folder = subprocess_script._hydra_subprocess_cmd(1)
    assert (" ".join(words), folder) == ("python -m wavelet run --budget=1x --no-chunk-loss -m train", "folder")


def on_ranks():
    with as_large_model():
        assert compare(make=lambda: make_trainer(devices=2, strategy="ddp"))[0].computed < 1
        with without_engine():
            assert_gains_without_its_budget("no threads", lambda: make_trainer(devices=2))


@pytest.mark.distributed
def test_two_ranks_gain_and_get_ddp_back_if_no_engine_starts():
    command(function=on_ranks)
