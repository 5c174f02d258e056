"""Through each tool, an asynchronous rule skips padding, and trains and logs as it does without the fast path."""

import math
import os

import lightning
import pytest
import torch
from accelerate import Accelerator
from torch.nn import functional as F
from torch.utils.data import DataLoader
from torchmetrics.classification import MulticlassAccuracy
from transformers import TrainingArguments

from tests.engine.asynchronous.test_fast_path import (
    RULES,
    assert_same_updates,
    assert_skip,
    classify_images,
    convolutional,
    images,
    send_predictions_exactly,
    serial,
    sgd,
)
from tests.exchange.ranks import command
from tests.support.models import trained_weights
from tests.support.texts import WORDS, Text, assert_close, classify, pooled, schedule_as_large, texts
from wavelet.integrations.accelerate import Waves
from wavelet.integrations.lightning import WaveletDDPStrategy, WaveletStrategy
from wavelet.integrations.transformers import WaveletMixin, WaveletTrainer

from .compare import ARGUMENTS, assert_same_logs

pytestmark = [pytest.mark.usefixtures("large_models"), pytest.mark.filterwarnings("error::wavelet.TrainingWarning")]
NUM_BATCHES = 8


def through_trainer(model, loss, batches, folder, **options):
    class Own(WaveletTrainer):
        def get_train_dataloader(self):
            return DataLoader(batches, batch_size=None)

        def compute_loss(self, model, inputs, **_):
            value = loss(model, inputs)
            self.log({"twice": 2 * value.item()})
            return value

    arguments = TrainingArguments(str(folder), **ARGUMENTS, lr_scheduler_type="constant", max_grad_norm=0)
    trainer = Own(model, arguments, optimizers=(sgd(model.parameters()), None), wavelet_options=options)
    trainer.train()
    return trainer.state.log_history, trainer.last_schedule


class Module(lightning.LightningModule):
    def __init__(self, model, loss):
        super().__init__()
        self.model, self.loss = model, loss

    def training_step(self, batch, index):
        value = self.loss(self.model, batch)
        self.log("twice", 2 * value, on_epoch=True)
        return value

    def configure_optimizers(self):
        return sgd(self.parameters())


def through_lightning(model, loss, batches, folder, kind=Module, **options):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    devices = int(os.environ.get("WORLD_SIZE", "1"))
    strategy = (WaveletStrategy if devices == 1 else WaveletDDPStrategy)(**options)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=devices, strategy=strategy, max_epochs=1, use_distributed_sampler=False, **quiet
    )
    trainer.fit(kind(model, loss), DataLoader(batches, batch_size=None))
    return [{name: value.item() for name, value in trainer.callback_metrics.items()}], trainer.strategy.last_schedule


def through_accelerate(model, loss, batches, folder, **options):
    accelerator, logs = Accelerator(cpu=True, gradient_accumulation_steps=2), []
    model, optimizer = accelerator.prepare(model, sgd(model.parameters()))
    with Waves(accelerator, model, optimizer, loss=loss, **options) as waves:
        for batch in batches:
            with accelerator.accumulate(model):
                logs.append({"loss": waves.backward(batch).item()})
                optimizer.step()
                optimizer.zero_grad()
    return logs, waves.last_schedule


TOOLS = through_trainer, through_lightning, through_accelerate


def batches_of(rank):
    return [
        {name: field for name, field in texts(10 * step + rank).items() if name != "labels"}
        for step in range(NUM_BATCHES)
    ]


def compare(train, make, loss, batches_of_ranks, rank, update, folder):
    model, batches = make(), batches_of_ranks[rank]
    wanted_logs, paper = train(make(), loss, batches, folder, update=update, microbatches=1)
    logs, schedule = train(model, loss, batches, folder, update=update)
    wanted = serial(make(), loss, batches_of_ranks, update, accumulate=2 if train is through_accelerate else 1)
    assert_same_updates(make(), trained_weights(model), wanted)
    assert_same_logs(wanted_logs, logs)
    assert (paper.overlap, paper.computed, paper.rewritten) == ("backward", 1, ())
    return schedule


@pytest.mark.parametrize("update", RULES)
@pytest.mark.parametrize("train", TOOLS)
def test_texts(train, update, tmp_path):
    assert_skip([compare(train, Text, classify, [batches_of(0)], 0, update, tmp_path)])


@pytest.mark.parametrize("train", TOOLS)
def test_images(train, tmp_path):
    schedule = compare(train, convolutional, classify_images, [list(map(images, range(4)))], 0, "neighbour", tmp_path)
    assert "fast convolutions" in schedule.rewritten


def test_a_lightning_module_keeps_its_metric_and_its_list(tmp_path):
    class Keeps(Module):
        def __init__(self, model, loss):
            super().__init__(model, loss)
            self.accuracy, self.losses = MulticlassAccuracy(WORDS, average="micro"), []

        def training_step(self, batch, index):
            scores = pooled(self.model, batch)
            self.accuracy(scores, batch["classes"])
            value = F.cross_entropy(scores, batch["classes"])
            self.losses.append(value.item())
            return value

        def on_train_epoch_end(self):
            self.log_dict({"accuracy": self.accuracy.compute(), "sum": sum(self.losses)})
            assert self.accuracy.update_count == len(self.losses) == NUM_BATCHES

    wanted, _ = through_lightning(Text(), None, batches_of(0), tmp_path, Keeps, update="neighbour", microbatches=1)
    logs, schedule = through_lightning(Text(), None, batches_of(0), tmp_path, Keeps, update="neighbour")
    assert_same_logs(wanted, logs)
    assert_skip([schedule])


def test_the_state_of_a_metric_does_not_delay_the_fast_path(tmp_path):
    schedules = []

    class Measures(Module):
        def __init__(self, model, loss):
            super().__init__(model, loss)
            self.accuracy = MulticlassAccuracy(WORDS, average="micro")

        def training_step(self, batch, index):
            scores = pooled(self.model, batch)
            self.accuracy(scores, batch["classes"])
            return F.cross_entropy(scores, batch["classes"])

        def on_train_batch_end(self, *_):
            schedules.append(self.trainer.strategy.engine.schedule)

    model = Text(depth=1)
    through_lightning(model, None, batches_of(0), tmp_path, Measures, update="neighbour")
    assert [each.overlap for each in schedules] == ["exchange"] * NUM_BATCHES
    assert_skip(schedules)
    wanted = serial(Text(depth=1), classify, [batches_of(0)], "neighbour")
    assert_same_updates(Text(depth=1), trained_weights(model), wanted)


@pytest.mark.parametrize("options", [{"microbatches": "auto"}, {}], ids=["split", "whole"])
@pytest.mark.parametrize("update", ["neighbour", "delayed"])
def test_what_a_loss_logs_arrives_once_for_each_batch(update, options, tmp_path):
    logs, schedule = through_trainer(Text(depth=1), classify, batches_of(0), tmp_path, update=update, **options)
    assert_skip([schedule])
    assert (schedule.microbatches > 1) == bool(options)
    losses, twice = ([entry[name] for entry in logs if name in entry] for name in ("loss", "twice"))
    assert len(losses) == NUM_BATCHES
    assert twice == pytest.approx([2 * loss for loss in losses], rel=1e-4)


@pytest.mark.parametrize(
    ("train", "needed_gain", "waves"),
    [
        (through_trainer, math.inf, 1),
        (through_trainer, 0, 2),
        (through_lightning, math.inf, 1),
        (through_lightning, 0, 2),
    ],
)
def test_choosing_the_number_of_waves_logs_nothing(train, needed_gain, waves, tmp_path, monkeypatch):
    monkeypatch.setattr("wavelet.engine.autotune.WORTH_A_WAVE", needed_gain)  # so that no timing decides
    monkeypatch.setattr("wavelet.engine.autotune.ROUNDS", 1)
    logs, schedule = train(Text(depth=1), classify, batches_of(0), tmp_path, update="delayed", waves="auto")
    wanted, _ = train(Text(depth=1), classify, batches_of(0), tmp_path, update="delayed", waves=waves)
    assert schedule.waves == waves
    assert_same_logs(wanted, logs)


def test_a_loss_under_accelerate_switches_the_model_that_it_calls(tmp_path):
    def with_reference(model, batch):
        with torch.no_grad():
            reference = model.eval()(batch["pixels"])
        return F.mse_loss(model.train()(batch["pixels"]), reference)

    model, batches = convolutional(), list(map(images, range(4)))
    _, schedule = through_accelerate(model, with_reference, batches, tmp_path, update="predicted")
    assert "fast convolutions" in schedule.rewritten
    wanted = serial(convolutional(), with_reference, [batches], "predicted", accumulate=2)
    assert_same_updates(convolutional(), trained_weights(model), wanted)


def compare_sft(folder, update):
    from .test_derived_trainers import llama, rows, tokenizer, trl  # which may skip this test

    trainers = []
    for options in ({"microbatches": 1}, {}):
        torch.manual_seed(0)
        trainer = type("InWaves", (WaveletMixin, trl.SFTTrainer), {})(
            model=llama(),
            args=trl.SFTConfig(str(folder), **ARGUMENTS),
            train_dataset=rows(96, "prompt", "completion"),
            processing_class=tokenizer(),
            wavelet_options={"update": update, **options},
        )
        trainer.train()
        trainers.append(trainer)
    assert_close(*(trained_weights(trainer.model) for trainer in trainers))
    assert_same_logs(*(trainer.state.log_history for trainer in trainers))
    assert_skip([trainer.last_schedule])


@pytest.mark.parametrize("update", ["neighbour", "predicted"])
def test_trl(update, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    compare_sft(tmp_path, update)


def without_unused():
    model = Text(depth=1)
    del model.unused
    return model


def on_ranks(folder):
    schedule_as_large()
    send_predictions_exactly()
    rank = Accelerator(cpu=True).process_index
    for train, update in (
        (through_accelerate, "delayed"),
        (through_trainer, "neighbour"),
        (through_trainer, "predicted"),
    ):
        assert_skip([compare(train, without_unused, classify, [batches_of(0), batches_of(1)], rank, update, folder)])


@pytest.mark.distributed
def test_two_ranks(tmp_path):
    command(tmp_path, function=on_ranks)


def lightning_on_ranks(folder):
    schedule_as_large()
    send_predictions_exactly()
    rank, batches = int(os.environ["RANK"]), [batches_of(0), batches_of(1)]
    for update in RULES:
        assert_skip([compare(through_lightning, without_unused, classify, batches, rank, update, folder)])


@pytest.mark.distributed
def test_two_ranks_under_lightning(tmp_path):
    command(tmp_path, function=lightning_on_ranks)
