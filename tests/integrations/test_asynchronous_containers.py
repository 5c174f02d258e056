"""Under an asynchronous rule, a step finds its containers and its count of labels as it does without Wavelet."""

import lightning
import pytest
import torch
from lightning.fabric.utilities.data import AttributeDict
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

from wavelet.integrations.lightning import WaveletStrategy
from wavelet.integrations.transformers import WaveletTrainer

from .compare import ARGUMENTS

NUM_BATCHES = 4


class Regression(lightning.LightningModule):
    """It reaches its network only through its hyperparameters, where it also counts its samples."""

    def __init__(self, network, penalty):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.network = network
        self.hparams.update(sizes=[], num_samples=0)

    def training_step(self, batch, index):
        self.hparams.sizes.append(len(batch))
        self.hparams.num_samples += len(batch)
        outputs = self.hparams.network(batch)
        return (outputs - 1).square().mean() + self.hparams.penalty * outputs.abs().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1e-3)


def fit(strategy):
    torch.manual_seed(0)
    module = Regression(nn.Linear(8, 2), penalty=0.1)
    start = module.network.weight.detach().clone()
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, strategy=strategy, **quiet)
    trainer.fit(module, DataLoader(torch.randn(8 * NUM_BATCHES, 8), 8))
    return module.network.weight.detach() - start, module.hparams


def test_hyperparameters_that_hold_a_module():
    (wanted, _), (found, hparams) = fit("auto"), fit(WaveletStrategy(update="predicted"))
    assert (found - wanted).norm() < 0.02 * wanted.norm()  # the waves' gradients are a little late
    assert sum(hparams.sizes) == hparams.num_samples == 8 * NUM_BATCHES
    assert type(hparams) is AttributeDict


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, inputs, labels=None):
        return {"logits": self.layer(inputs)}


def summed_error(outputs, labels, num_items_in_batch):
    return F.mse_loss(outputs["logits"], labels, reduction="sum") / num_items_in_batch


@pytest.mark.parametrize("options", [{"update": "predicted"}, {"microbatches": 2}], ids=str)
def test_a_loss_gets_the_trainers_count_of_float_labels(tmp_path, options):
    def train(kind, **own):
        torch.manual_seed(0)
        model, rows = Regressor(), [{"inputs": torch.randn(4), "labels": torch.randn(3)} for _ in range(32)]
        start = model.layer.weight.detach().clone()
        arguments = TrainingArguments(str(tmp_path), **ARGUMENTS, gradient_accumulation_steps=2, max_grad_norm=0)
        optimizers = torch.optim.SGD(model.parameters(), 1e-3), None
        trainer = kind(model, arguments, None, rows, compute_loss_func=summed_error, optimizers=optimizers, **own)
        trainer.train()
        return trainer.state.log_history[0]["loss"], model.layer.weight.detach() - start

    (wanted_loss, wanted), (loss, found) = train(Trainer), train(WaveletTrainer, wavelet_options=options)
    assert loss == pytest.approx(wanted_loss, rel=0.01)
    assert (found - wanted).norm() < 0.02 * wanted.norm()
