"""How the strategies are chosen, started, copied and resumed."""

import copy
import inspect
import pickle

import lightning.pytorch
import pytest
import pytorch_lightning
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint

from wavelet.integrations import lightning as usual_name
from wavelet.integrations import pytorch_lightning as other_name
from wavelet.integrations.lightning import WaveletStrategy

from .compare import PREDICTED, weights_of
from .test_lightning import Classifier, Logs, OnlyLogs, compare, fitted, loader

pytestmark = pytest.mark.filterwarnings("ignore:.*does not have many workers")
with_both_rules = pytest.mark.parametrize("options", [{}, PREDICTED], ids=["default", "predicted"])


class Unfreezes(Logs):
    def setup(self, stage):
        self.requires_grad_(False)

    def on_train_start(self):
        assert not any(parameter.requires_grad for parameter in self.parameters())
        self.net[0].requires_grad_()


def test_a_model_may_be_wholly_frozen_until_its_first_batch(tmp_path):
    assert all(schedule.microbatches > 1 for schedule in compare(tmp_path, Unfreezes))


@pytest.mark.parametrize("options", [PREDICTED, {"update": "neighbour"}, {"budget": "8GiB"}], ids=str)
def test_it_then_trains_as_if_it_had_not_been(tmp_path, options):
    late, early = Unfreezes(), Logs()
    early.net[-1].requires_grad_(False)
    for module in (late, early):
        fitted(tmp_path, WaveletStrategy(**options), module, max_epochs=1)
    torch.testing.assert_close(weights_of(late), weights_of(early))


def test_a_model_that_stays_frozen_has_no_backward(tmp_path):
    with pytest.raises((RuntimeError, ValueError), match="grad"):
        fitted(tmp_path, WaveletStrategy(), Logs().requires_grad_(False))


class TrainsTensor(LightningModule):
    def __init__(self, frozen):
        super().__init__()
        self.frozen, self.offset = frozen.requires_grad_(False), torch.ones(8, requires_grad=True)

    def training_step(self, batch):
        return self.frozen(batch[0] + self.offset).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD([self.offset], 0.1)


@pytest.mark.parametrize("layer", [torch.nn.PReLU, torch.nn.Identity])
def test_a_module_may_train_only_a_tensor_that_is_no_parameter(tmp_path, layer, recwarn):
    plain, ours = TrainsTensor(layer()), TrainsTensor(layer())
    fitted(tmp_path, "auto", plain)
    fitted(tmp_path, WaveletStrategy(), ours)
    torch.testing.assert_close(ours.offset, plain.offset)
    assert any("has no parameters" in str(warning.message) for warning in recwarn) == (layer is torch.nn.Identity)


class TakesIterator(Classifier):
    def training_step(self, dataloader_iter):
        batch, index, _ = next(dataloader_iter)
        self.outputs.append(index)
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])


def test_a_step_that_takes_the_iterator_trains_on_every_batch(tmp_path):
    with pytest.warns(UserWarning, match="a training_step that takes dataloader_iter"):
        assert not compare(tmp_path, TakesIterator)
    for options in ({"budget": "8GiB"}, PREDICTED):
        with pytest.raises(ValueError, match="dataloader_iter"):
            fitted(tmp_path, WaveletStrategy(**options), TakesIterator())


class CopiesTrainer(Callback):
    def on_train_epoch_end(self, trainer, module):
        for twin in (copy.deepcopy(trainer), pickle.loads(pickle.dumps(trainer))):
            assert twin.global_step == trainer.global_step
            assert twin.strategy.engine is None
            assert torch.equal(weights_of(twin.lightning_module), weights_of(module))
        assert trainer.strategy.engine is not None


@with_both_rules
def test_the_trainer_can_be_copied_during_fit(tmp_path, options):
    copied, untouched = Logs(), Logs()
    fitted(tmp_path, WaveletStrategy(**options), copied, callbacks=[CopiesTrainer()])
    fitted(tmp_path, WaveletStrategy(**options), untouched)
    assert torch.equal(weights_of(copied), weights_of(untouched))


class Draws(Classifier):
    def on_train_batch_start(self, *_):
        self.drawn = torch.rand(()).item()


@with_both_rules
def test_a_resumed_run_continues_the_random_numbers_unless_it_has_another_seed(tmp_path, options):
    def drawn(seed, strategy=None, **arguments):
        module = Draws()
        torch.manual_seed(seed)
        fitted(tmp_path, strategy or WaveletStrategy(**options), module, **arguments)
        return module.drawn

    path, unchosen_seed = tmp_path / "epoch=0.ckpt", 2**50
    uninterrupted = drawn(1, callbacks=[ModelCheckpoint(tmp_path, filename="{epoch}", save_top_k=-1)])
    assert drawn(1, checkpoint=path) == drawn(unchosen_seed, checkpoint=path) == uninterrupted
    assert drawn(2, checkpoint=path) == drawn(2, "auto", checkpoint=path) != uninterrupted

    of_earlier_release = torch.load(path)
    del of_earlier_release["optimizer_states"][0]["wavelet"]["random"]["seed"]
    torch.save(of_earlier_release, path)
    assert drawn(2, checkpoint=path) == uninterrupted


@pytest.mark.parametrize(("package", "ours"), [(lightning.pytorch, usual_name), (pytorch_lightning, other_name)])
def test_the_strategies_have_names_and_declare_their_options(package, ours):
    for name, kind in {"wavelet": ours.WaveletStrategy, "wavelet_ddp": ours.WaveletDDPStrategy}.items():
        assert type(package.Trainer(accelerator="cpu", strategy=name, barebones=True).strategy) is kind
        declared = inspect.signature(kind).parameters
        assert declared["budget"].annotation == str | int | None
        assert "timeout" not in declared
        kind(**{key: option.default for key, option in declared.items() if option.kind is option.KEYWORD_ONLY})


def test_the_command_line_takes_an_option():
    pytest.importorskip("jsonargparse")
    from lightning.pytorch.cli import LightningCLI

    flags = ["strategy=wavelet.integrations.lightning.WaveletStrategy", "strategy.budget=8GiB"]
    flags += ["strategy.microbatches=2", "accelerator=cpu", "barebones=true", "max_steps=1"]
    cli = LightningCLI(OnlyLogs, args=[f"--trainer.{flag}" for flag in flags], run=False, save_config_callback=None)
    cli.trainer.fit(cli.model, loader())
    assert cli.trainer.strategy.last_schedule.microbatches == 2
