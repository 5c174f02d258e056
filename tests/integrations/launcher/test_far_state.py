"""Unedited scripts whose steps write to, or only read, state that lies behind a trainer's properties."""

import lightning
import numpy
import pytest
import torch
import transformers
from torch.utils.data import DataLoader

import wavelet
from tests.support.far_state import MANY, long_array
from tests.support.texts import Text, classify, texts

from ..test_transformers import classes, classifier, trainer
from .lightning_script import make_trainer

pytestmark = pytest.mark.usefixtures("large_models")
NUM_BATCHES = 4


class Scored(torch.utils.data.Dataset):
    def __init__(self):
        self.names = [{"name": f"class {number}"} for number in range(MANY)]
        self.predictions = []

    def __len__(self):
        return NUM_BATCHES

    def __getitem__(self, number):
        return texts(number)

    def name_of(self, number):
        return self.names[number]["name"]


class Collector(lightning.Callback):
    def __init__(self):
        self.predictions = []

    def collect(self, numbers):
        self.predictions += numbers


class Script(lightning.LightningModule):
    def __init__(self, use):
        super().__init__()
        self.network, self.use, self.names = Text(), use, []

    def validation_step(self, batch):
        self.use(self, batch["classes"].tolist())
        return classify(self.network, batch)

    training_step = validation_step

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def loader_of(module):
    return module.trainer.train_dataloader if module.training else module.trainer.val_dataloaders


def to_data_set(module, numbers):
    loader_of(module).dataset.predictions.extend(numbers)


def to_callback(module, numbers):
    for callback in module.trainer.callbacks:
        if isinstance(callback, Collector):
            callback.collect(numbers)


def from_data_set(module, numbers):
    num_steps = module.trainer.global_step + module.current_epoch
    num_steps += 1
    module.names += [loader_of(module).dataset.name_of(number) for number in numbers]


@pytest.mark.filterwarnings("ignore:the step may change")
@pytest.mark.parametrize("method", ["fit", "validate"])
@pytest.mark.parametrize(("use", "gains"), [(to_data_set, False), (to_callback, True), (from_data_set, True)])
def test_lightning(use, gains, method, summary):
    def run():
        data, collector, module = Scored(), Collector(), Script(use)
        getattr(make_trainer(callbacks=[collector]), method)(module, DataLoader(data, batch_size=None))
        return data.predictions, collector.predictions, module.names

    wanted = run()
    with wavelet.patch():
        assert run() == wanted
    printed = summary()
    assert (f"optimized {NUM_BATCHES * gains} of {NUM_BATCHES}" in printed) and (gains or "not restore" in printed), (
        printed
    )


@pytest.mark.filterwarnings("ignore:the step may change")
def test_the_trainer_fills_a_large_matrix_once(tmp_path, summary):
    counts, read = long_array()

    class Counting(transformers.Trainer):
        def compute_loss(self, model, inputs, **options):
            numpy.add.at(counts, inputs["labels"].numpy(), 1)
            return super().compute_loss(model, inputs, **options)

    with wavelet.patch():
        made = trainer(Counting, tmp_path, classifier(), classes(), num_train_epochs=1)
        made.train()
        made.evaluate(classes())
    assert sum(read()) == 2 * len(classes())
    assert summary().count("the step may change 'counts'") == 2
