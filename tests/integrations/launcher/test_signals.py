"""Lightning's own signal handler ends a launched training after the batch at which it ends a plain one."""

import signal
from contextlib import nullcontext, suppress

import lightning
import pytest
import torch
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch.utils.data import DataLoader

import wavelet
from tests.support.logs import Log
from tests.support.texts import Text, classify, texts

LAST = 2


class Preempted(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network, self.finished = Text(), Log()

    def training_step(self, batch, index):
        loss = classify(self.network, batch)
        if index == LAST:
            signal.raise_signal(signal.SIGTERM)
        return loss

    def on_train_batch_end(self, *_):
        self.finished.append(getattr(self.trainer.strategy, "last_schedule", None))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(*, is_launched):
    torch.manual_seed(0)
    module = Preempted()
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, **quiet)
    with wavelet.patch() if is_launched else nullcontext(), suppress(SIGTERMException):
        trainer.fit(module, DataLoader([texts(number) for number in range(6)], batch_size=None))
    assert trainer.received_sigterm
    return module


@pytest.mark.usefixtures("large_models")
def test_sigterm_during_a_step(caplog):
    caplog.set_level("INFO", "lightning.pytorch.utilities.rank_zero")  # the handler logs before it sets its flag
    plain, launched = fit(is_launched=False), fit(is_launched=True)
    assert len(launched.finished) == len(plain.finished) == LAST + 1
    assert all(schedule.computed < 1 for schedule in launched.finished)
    torch.testing.assert_close(launched.state_dict(), plain.state_dict(), rtol=1e-3, atol=1e-4)
