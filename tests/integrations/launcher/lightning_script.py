"""A script that knows nothing of the launcher. Its arguments are a folder for the weights and a number of devices."""

import sys

import torch
from lightning.pytorch import LightningModule, Trainer
from torch.utils.data import DataLoader

from tests.support.texts import Text, next_token, texts
from wavelet.testing import as_large_model

NUM_BATCHES = 4


class Steps:
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.text = Text()
        next_token(self.text, texts()).backward()
        for parameter in self.parameters():  # DDP allows no unused head
            parameter.requires_grad = parameter.grad is not None
        self.zero_grad()

    def training_step(self, batch, batch_idx):
        loss = next_token(self.text, batch)
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def train_dataloader(self):
        return DataLoader(range(NUM_BATCHES), collate_fn=first_texts)


class Language(Steps, LightningModule):
    pass


def first_texts(numbers):
    return texts(numbers[0])


def make_trainer(kind=Trainer, **arguments):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    return kind(**{"accelerator": "cpu", "max_epochs": 1, **quiet, **arguments})


class Reports(Language):
    def on_train_end(self):
        engine = getattr(self.trainer.strategy, "engine", None)
        has_budget = engine is not None and engine.runtime.options.memory_limit is not None
        torch.save((self.state_dict(), has_budget), f"{sys.argv[1]}/{self.global_rank}.pt")
        self.trainer.strategy.barrier()


if __name__ == "__main__":
    with as_large_model():
        make_trainer(devices=int(sys.argv[2])).fit(Reports())
