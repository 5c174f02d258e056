"""Under default settings, each front end calls the user's code once for each batch, from the first batch on.

TRL and sentence-transformers have such tests in `test_derived_trainers`, the launcher in `launcher`, and the Evaluator
in `tests.engine.test_evaluator`.
"""

from contextlib import nullcontext

import pytest
import torch
import transformers
from accelerate import Accelerator
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from tests.support.texts import Text, next_token, texts
from wavelet.integrations.accelerate import Waves
from wavelet.integrations.lightning import WaveletStrategy
from wavelet.integrations.transformers import WaveletMixin, patch_trainers

from .compare import ARGUMENTS
from .launcher.lightning_script import make_trainer
from .test_transformers import classes, classifier, translations, translator

SIZES = [8, 8, 5]


def forwards_of(model):
    """Return a list that gets the number of samples of each forward."""
    sizes = []
    model.register_forward_hook(lambda _, __, output: sizes.append(len(getattr(output, "logits", output))))
    return sizes


@pytest.mark.parametrize("is_patched", [False, True], ids=["mixin", "patch"])
@pytest.mark.parametrize(
    ("prefix", "make_model", "make_data"),
    [("", classifier, classes), ("Seq2Seq", translator, translations)],
    ids=["Trainer", "Seq2SeqTrainer"],
)
def test_the_trainers(tmp_path, prefix, make_model, make_data, is_patched):
    class Counts(getattr(transformers, f"{prefix}Trainer")):
        def compute_loss(self, model, inputs, *args, **kwargs):
            losses.append(len(inputs["labels"]))
            return super().compute_loss(model, inputs, *args, **kwargs)

    model, data = make_model(), make_data(sum(SIZES))
    losses, forwards = [], forwards_of(model)
    arguments = getattr(transformers, f"{prefix}TrainingArguments")(tmp_path, **ARGUMENTS)
    kind = Counts if is_patched else type("InWaves", (WaveletMixin, Counts), {})
    trainer = kind(model, arguments, train_dataset=data)
    with patch_trainers() if is_patched else nullcontext(trainer) as front_end:
        trainer.train()
        assert losses == forwards == SIZES
        assert front_end.last_schedule.computed < 1
        trainer.evaluate(data)
    assert losses == forwards == 2 * SIZES


def batches():
    return [texts(seed, size) for seed, size in enumerate(SIZES)]


@pytest.mark.filterwarnings("ignore:.*does not have many workers")
def test_lightning():
    class Counts(LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Text()

        def training_step(self, batch):
            steps.append(len(batch["ids"]))
            return next_token(self.net, batch)

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module, strategy, loader = Counts(), WaveletStrategy(), DataLoader(batches(), batch_size=None)
    steps, forwards = [], forwards_of(module.net)
    make_trainer(strategy=strategy, max_epochs=1, num_sanity_val_steps=0).fit(module, loader, loader)
    assert steps == forwards == 2 * SIZES
    assert strategy.last_schedule.computed < 1
    assert strategy.last_evaluation_schedule.computed < 1


@pytest.mark.parametrize("has_loss", [False, True], ids=["the loop's forward", "loss="])
def test_accelerate(has_loss):
    def loss(model, batch):
        losses.append(len(batch["ids"]))
        return next_token(model, batch)

    accelerator, model = Accelerator(cpu=True), Text()
    losses, forwards = [], forwards_of(model)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    with Waves(accelerator, model, optimizer, loss=loss if has_loss else None) as waves:
        for batch in batches():
            waves.backward(batch) if has_loss else accelerator.backward(loss(model, batch))
            optimizer.step()
            optimizer.zero_grad()
            assert waves.last_schedule.computed < 1
    assert losses == forwards == SIZES
