"""Through each tool, the user's code runs once for each batch, and its state and logs are those of the tool alone."""

from contextlib import nullcontext

import lightning
import pytest
import torch
from accelerate import Accelerator
from torch.nn import functional as F
from torchmetrics.classification import MulticlassAccuracy
from transformers import Trainer, TrainerCallback, TrainingArguments

from tests.support.texts import WORDS, Text, assert_close, path_of, pooled, texts
from wavelet.integrations.accelerate import Waves
from wavelet.integrations.lightning import WaveletStrategy
from wavelet.integrations.schedule_log import ScheduleLog
from wavelet.integrations.transformers import WaveletMixin, WaveletTrainer

from .compare import ARGUMENTS, SPLIT, assert_same_logs, assert_trains_alike
from .test_transformers import classes, classifier, trainer

pytestmark = pytest.mark.usefixtures("large_models")
STEPS, SCALED_FROM = 4, 2


class Annealing:
    """A helper object that counts, and from one step on keeps a running scale."""

    def __init__(self):
        self.steps, self.scale = 0, 1.0

    def loss(self, model, batch):
        loss = F.cross_entropy(pooled(model, batch), batch["classes"])
        self.steps += 1
        if self.steps > SCALED_FROM:
            self.scale = 0.5 * self.scale + 0.5 * loss.abs().item()
        return loss * min(1, self.steps / 10) / self.scale


def through_trainer(model, helper, options, folder):
    class Own(Trainer):
        def compute_loss(self, model, inputs, **_):
            self.state.num_input_tokens_seen += 1
            self.args.label_smoothing_factor += 1
            self.log({"steps": float(self.helper.steps)})
            return self.helper.loss(model, inputs)

    kind = Own if options is None else type("InWaves", (WaveletMixin, Own), {})
    arguments = {"optim": "sgd", "learning_rate": 0.3, "num_train_epochs": 1, "remove_unused_columns": False}
    made = trainer(kind, folder, model, range(STEPS), options=options, per_device_train_batch_size=1, **arguments)
    made.data_collator, made.helper = lambda seeds: texts(*seeds), helper
    made.train()
    assert made.state.num_input_tokens_seen == made.args.label_smoothing_factor == STEPS
    return made.state.log_history, getattr(made, "last_schedule", None)


class Module(lightning.LightningModule):
    def __init__(self, model, helper):
        super().__init__()
        self.model, self.helper, self.accuracy = model, helper, MulticlassAccuracy(WORDS, average="micro")

    def training_step(self, batch, index):
        self.log("steps", float(self.helper.steps), on_epoch=True, reduce_fx="sum", batch_size=1)
        return self.helper.loss(self.model, batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.3)


def through_lightning(model, helper, options, folder, *, kind=Module):
    strategy = "auto" if options is None else WaveletStrategy(**options)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    made = lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=1, **quiet)
    made.fit(kind(model, helper), torch.utils.data.DataLoader(list(map(texts, range(STEPS))), batch_size=None))
    logs = [{name: value.item() for name, value in made.callback_metrics.items()}]
    return logs, getattr(made.strategy, "last_schedule", None)


def through_accelerate(model, helper, options, folder):
    accelerator = Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.3))
    waves = None if options is None else Waves(accelerator, model, optimizer, loss=helper.loss, **options)
    for seed in range(STEPS):
        if waves is None:
            accelerator.backward(helper.loss(model, texts(seed)))
        else:
            waves.backward(texts(seed))
        optimizer.step()
        optimizer.zero_grad()
    if waves is not None:
        waves.__exit__(None, None, None)
    return [], waves and waves.last_schedule


def through_accelerates_own_backward(model, helper, options, folder):
    accelerator = Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.3))
    with nullcontext() if options is None else Waves(accelerator, model, optimizer, **options) as waves:
        for seed in range(STEPS):
            accelerator.backward(helper.loss(model, texts(seed)))
            optimizer.step()
            optimizer.zero_grad()
    return [], waves and waves.last_schedule


def compare(train, folder, options=None, **arguments):
    models, helpers = (Text(depth=1), Text(depth=1)), (Annealing(), Annealing())
    wanted_logs, _ = train(models[0], helpers[0], None, folder, **arguments)
    logs, schedule = train(models[1], helpers[1], options or {}, folder, **arguments)
    assert_close(*(list(model.parameters()) for model in models))
    assert vars(helpers[1]) == pytest.approx(vars(helpers[0]))
    assert_same_logs(wanted_logs, logs)
    return schedule


@pytest.mark.parametrize(
    "train", [through_trainer, through_lightning, through_accelerate, through_accelerates_own_backward]
)
def test_the_users_code_runs_once_for_each_batch_and_skips_from_the_first(train, tmp_path, monkeypatch):
    calls, schedules = [], []
    monkeypatch.setattr(ScheduleLog, "note", lambda _, schedule: schedules.append(schedule))
    plain, ours = Text(depth=1), Text(depth=1)
    ours.register_forward_pre_hook(lambda *_: calls.append(len(schedules)))
    wanted, found = Annealing(), Annealing()
    wanted_logs, _ = train(plain, wanted, None, tmp_path)
    logs, _ = train(ours, found, {}, tmp_path)
    assert calls == list(range(STEPS))
    assert (found.steps, found.scale) == (STEPS, pytest.approx(wanted.scale))
    assert_close(list(ours.parameters()), list(plain.parameters()))
    assert_same_logs(wanted_logs, logs)
    assert list(map(path_of, schedules)) == ["whole skipping"] * STEPS


@pytest.mark.parametrize("kind", [WaveletTrainer, type("InWaves", (WaveletMixin, Trainer), {})])
def test_a_function_that_the_trainers_own_loss_calls_runs_once_for_each_batch(kind, tmp_path):
    def loss(outputs, labels, num_items_in_batch=None):
        sizes.append(len(labels))
        return F.cross_entropy(outputs.logits, labels)

    sizes = []
    made = trainer(kind, tmp_path, classifier(), classes(20))
    made.compute_loss_func = loss
    made.train()
    assert sizes == [8, 8, 4] * 2
    assert path_of(made.last_schedule) == "whole skipping"


class StepsItsScheduler(Module):
    def training_step(self, batch, index):
        self.lr_schedulers().step()
        return super().training_step(batch, index)

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def test_a_scheduler_that_lightning_holds_steps_once_for_each_batch(tmp_path):
    assert path_of(compare(through_lightning, tmp_path, kind=StepsItsScheduler)) == "whole skipping"


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_so_does_one_that_accelerate_has_wrapped():
    def loss(model, batch):
        scheduler.step()
        return F.cross_entropy(pooled(model, batch), batch["classes"])

    accelerator, model = Accelerator(cpu=True), Text(depth=1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    model, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)
    with Waves(accelerator, model, optimizer, loss=loss) as waves:
        for seed in range(STEPS):
            waves.backward(texts(seed))
    assert scheduler.get_last_lr() == [optimizer.param_groups[0]["lr"]] == [0.5**STEPS]


class DecaysThroughModule(Module):
    def training_step(self, batch, index):
        self.optimizers().param_groups[0]["lr"] *= 0.5
        return super().training_step(batch, index)


class DecaysThroughTrainer(Module):
    def training_step(self, batch, index):
        self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.5
        return super().training_step(batch, index)


class DecaysThroughWrapper(Module):
    def on_train_start(self):
        self.wrapper = self.optimizers()

    def training_step(self, batch, index):
        self.wrapper.param_groups[0]["lr"] *= 0.5
        return super().training_step(batch, index)


@pytest.mark.parametrize("kind", [DecaysThroughModule, DecaysThroughTrainer, DecaysThroughWrapper])
def test_a_learning_rate_that_the_step_decays_does_so_once_for_each_batch(kind, tmp_path):
    assert path_of(compare(through_lightning, tmp_path, kind=kind)) == "whole skipping"


@pytest.mark.parametrize(
    "optimizer_of",
    [
        lambda made: made.optimizer,
        lambda made: made.lr_scheduler.optimizer,
        lambda made: made.callback_handler.optimizer,
        lambda made: made.accelerator._optimizers[0],
    ],
    ids=["trainer", "scheduler", "callbacks", "accelerator"],
)
def test_so_does_one_that_compute_loss_decays(optimizer_of, tmp_path):
    class Decays(Trainer):
        def compute_loss(self, model, inputs, **_):
            optimizer_of(self).param_groups[0]["lr"] *= 0.5
            return model(**inputs).loss

    def make(kind):
        return kind(classifier(), TrainingArguments(tmp_path, **ARGUMENTS), train_dataset=classes(16))

    assert path_of(assert_trains_alike(Decays, make)[0]) == "whole skipping"


def test_a_callback_of_the_trainer_may_unfreeze_a_wholly_frozen_model(tmp_path):
    class Unfreezes(TrainerCallback):
        def on_train_begin(self, *_, model, **__):
            assert not any(parameter.requires_grad for parameter in model.parameters())
            model.requires_grad_()

    def make(kind):
        model, arguments = classifier().requires_grad_(False), TrainingArguments(tmp_path, **ARGUMENTS)
        optimizers = torch.optim.SGD(model.parameters(), 0.3), None
        return kind(model, arguments, train_dataset=classes(16), callbacks=[Unfreezes], optimizers=optimizers)

    assert path_of(assert_trains_alike(Trainer, make)[0]) == "whole skipping"


class Measures(Module):
    def training_step(self, batch, index):
        scores = pooled(self.model, batch)
        self.accuracy(scores, batch["classes"])
        self.log("accuracy", self.accuracy, on_epoch=True)
        loss = F.cross_entropy(scores, batch["classes"])
        self.log("first term", loss, on_epoch=True, batch_size=1)
        loss += scores.square().mean()
        return loss


@pytest.mark.parametrize(("options", "path"), [(SPLIT, "split skipping"), ({}, "whole skipping")])
def test_metrics_allow_skipping_and_a_value_is_logged_as_it_was_at_the_call(options, path, tmp_path):
    assert path_of(compare(through_lightning, tmp_path, options, kind=Measures)) == path


@pytest.mark.parametrize("options", [SPLIT, {}], ids=["split", "whole"])
def test_a_step_may_return_the_value_of_a_metric(options, tmp_path):
    class Returns(Module):
        def training_step(self, batch, index):
            scores = pooled(self.model, batch)
            return {"loss": F.cross_entropy(scores, batch["classes"]), "hits": self.accuracy(scores, batch["classes"])}

        def on_train_batch_end(self, result, *_):
            self.log("hits", result["hits"], on_epoch=True, batch_size=1)

    assert "skipping" in path_of(compare(through_lightning, tmp_path, options, kind=Returns))


@pytest.mark.parametrize(
    "use",
    [lambda value: value, lambda value: value.device.type == "cpu", lambda value: int(value != -1), abs],
    ids=["value", "attribute", "comparison", "builtin"],
)
def test_the_reason_names_a_metric_whose_value_the_step_uses(use, tmp_path):
    class UsesMetric(Module):
        def training_step(self, batch, index):
            scores = pooled(self.model, batch)
            return F.cross_entropy(scores, batch["classes"]) * (2 - use(self.accuracy(scores, batch["classes"])))

    assert "the step uses the value of a metric" in compare(through_lightning, tmp_path, SPLIT, kind=UsesMetric).reason


@pytest.mark.parametrize(
    "read",
    [
        lambda module: module.accuracy.fp.sum() / 12,
        lambda module: module.accuracy.update_count,
        lambda module: module.log("wrong", module.accuracy.fp) or 1,
    ],
    ids=["state", "count", "logged state"],
)
@pytest.mark.filterwarnings("ignore:You called `self.log")
def test_a_step_that_reads_the_state_of_a_metric_finds_its_update_there(read, tmp_path):
    class ReadsState(Module):
        def training_step(self, batch, index):
            scores = pooled(self.model, batch)
            self.accuracy.update(scores, batch["classes"])
            return F.cross_entropy(scores, batch["classes"]) / (1 + read(self))

    assert "the step uses the value of a metric" in compare(through_lightning, tmp_path, SPLIT, kind=ReadsState).reason


def test_a_step_edits_its_batch_once(tmp_path):
    class Edits(Module):
        def training_step(self, batch, index):
            batch["classes"] = (batch["classes"] + 1) % WORDS
            return super().training_step(batch, index)

    assert path_of(compare(through_lightning, tmp_path, kind=Edits)) == "whole skipping"


def test_lightning_zeroes_what_a_backward_inside_the_step_has_left(tmp_path):
    class Probes(Module):
        def training_step(self, batch, index):
            pooled(self.model, batch).sum().backward()
            return super().training_step(batch, index)

    assert path_of(compare(through_lightning, tmp_path, kind=Probes)) == "whole skipping"
