"""Lightning in waves, against plain Lightning and against the engine in a loop of its own."""

import contextlib
import os

import pytest
import pytorch_lightning
import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch import callbacks as stock
from lightning.pytorch.callbacks import ModelCheckpoint, ModelPruning
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MetricCollection
from torchmetrics.classification import MulticlassAccuracy

import wavelet
from tests.exchange.ranks import command
from tests.support import models
from tests.support.texts import assert_close
from wavelet.batch import cost
from wavelet.integrations import pytorch_lightning as other_name
from wavelet.integrations.lightning import WaveletDDPStrategy, WaveletStrategy

from .compare import PREDICTED, SPLIT, assert_close_weights, assert_same_logs, weights_of

pytestmark = pytest.mark.filterwarnings("ignore:.*does not have many workers")


class Classifier(LightningModule):
    """As in Lightning's own examples: it logs, measures, and keeps a list of what each step gave."""

    def __init__(self, dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(dropout), nn.Linear(16, 4))
        self.accuracy = MulticlassAccuracy(4, average="micro")
        self.outputs = []

    def training_step(self, batch, batch_idx):
        x, y = batch
        logits = self.net(x)
        loss = nn.functional.cross_entropy(logits, y)
        self.accuracy(logits, y)
        self.log("loss", loss, on_step=False, on_epoch=True)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        self.outputs.append(len(x))
        return loss

    def validation_step(self, batch, batch_idx):
        x, y = batch
        self.log("val", nn.functional.cross_entropy(self.net(x), y))

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


def loader(count=48):
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(count, 8, generator=generator)
    return DataLoader(TensorDataset(x, x[:, :4].argmax(1)), batch_size=8)


class Logged(Callback):
    """What each epoch has logged."""

    def __init__(self):
        self.found = []

    def on_train_epoch_end(self, trainer, module):
        self.found.append({name: value.item() for name, value in trainer.callback_metrics.items()})


def fitted(folder, strategy, module, *, checkpoint=None, callbacks=(), devices=1, **arguments):
    given = {"max_epochs": 2, **arguments}
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    made = Trainer(
        accelerator="cpu", devices=devices, strategy=strategy, default_root_dir=folder, callbacks=list(callbacks),
        enable_checkpointing=any(isinstance(each, ModelCheckpoint) for each in callbacks), **quiet, **given,
    )  # fmt: skip
    made.fit(module, loader(), loader(20), ckpt_path=checkpoint)
    return made


@pytest.mark.parametrize("count", [9, 45])
def test_the_mean_of_an_epoch_counts_samples(tmp_path, count):
    """Batches of odd sizes, whose halves differ."""

    class Logs(Classifier):
        def training_step(self, batch, batch_idx):
            self.log("mean", batch[0].sum(1).mean(), on_epoch=True)
            return super().training_step(batch, batch_idx)

    logged = Logged()
    quiet = {
        "logger": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "enable_checkpointing": False,
    }
    made = Trainer(accelerator="cpu", strategy=WaveletStrategy(**SPLIT), max_epochs=1, callbacks=[logged], **quiet)
    made.fit(Logs(), DataLoader(loader(count).dataset, batch_size=7))
    assert logged.found[0]["mean_epoch"] == pytest.approx(
        loader(count).dataset.tensors[0].sum(1).mean().item(), rel=1e-4
    )


def test_after_an_exception_the_model_has_all_updates(tmp_path):
    class Breaks(Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            if batch_idx == 3:
                raise RuntimeError("broken")

    found = []
    for more in ({"callbacks": [Breaks()]}, {"limit_train_batches": 4, "max_epochs": 1}):
        module = Classifier()
        with contextlib.suppress(RuntimeError):
            fitted(tmp_path, WaveletStrategy(), module, **more)
        found.append(models.trained_weights(module))
    models.assert_same(*found)


class OnlyLogs(Classifier):
    """It has neither a list nor a metric."""

    def __init__(self):
        super().__init__()
        del self.accuracy, self.outputs

    def training_step(self, batch, batch_idx):
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.log("loss", loss)
        return loss


@pytest.mark.parametrize(
    ("kind", "options", "engines_options", "overlap"),
    [
        (Classifier, {"microbatches": 1}, {"microbatches": 1}, "backward"),
        (Classifier, {}, {}, "exchange"),
        (OnlyLogs, {}, {}, "exchange"),
    ],
    ids=["whole", "default with a list", "default"],
)
def test_weights_are_bitwise_those_of_the_engine_with_the_same_batches(
    tmp_path, kind, options, engines_options, overlap
):
    module, strategy = kind(), WaveletStrategy(**PREDICTED, **options)
    fitted(tmp_path, strategy, module, max_epochs=1)

    def loss(net, batch):
        return nn.functional.cross_entropy(net.net(batch[0]), batch[1])

    other = kind()
    optimizer = torch.optim.AdamW(other.parameters(), lr=0.01)
    with wavelet.Wavelet(other, optimizer, loss, **PREDICTED, **engines_options) as engine:
        for batch in loader():
            engine.step(batch)
    assert strategy.last_schedule.overlap == engine.schedule.overlap == overlap
    models.assert_same(models.trained_weights(module), models.trained_weights(other))


class LooksAhead(Classifier):
    """Begins to iterate over the loader before a checkpoint is loaded."""

    def configure_optimizers(self):
        assert self.trainer.estimated_stepping_batches == 18
        return super().configure_optimizers()


@pytest.mark.parametrize("kind", [Classifier, LooksAhead])
@pytest.mark.parametrize("options", [{}, PREDICTED])
def test_a_run_that_is_resumed_is_bitwise_the_same_and_others_can_go_on(tmp_path, kind, options):
    saves = ModelCheckpoint(tmp_path, filename="{epoch}", save_top_k=-1)
    seed_everything(0, verbose=False)
    whole = kind(dropout=0.2)
    fitted(tmp_path, WaveletStrategy(**options), whole, callbacks=[saves], max_epochs=3)
    seed_everything(1, verbose=False)
    resumed = kind(dropout=0.2)
    fitted(tmp_path, WaveletStrategy(), resumed, checkpoint=tmp_path / "epoch=0.ckpt", max_epochs=3)
    models.assert_same(models.trained_weights(whole), models.trained_weights(resumed))
    fitted(tmp_path, "auto", plain := Classifier(), checkpoint=tmp_path / "epoch=1.ckpt", max_epochs=3)
    assert not torch.equal(plain.net[0].weight, Classifier().net[0].weight)


class Deep(Classifier):
    """With all that a wave must have for itself, and all that it must not."""

    def __init__(self, checkpointing=False):
        super().__init__()
        layers = [nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Dropout(0.1)) for _ in range(4)]
        self.net = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), *layers, nn.Linear(64, 4))
        self.metrics = nn.ModuleDict({"inside": MulticlassAccuracy(4, average="micro")})
        self.hidden = list(self.net[:-1])  # the same layers once more
        self.scale = nn.Parameter(torch.ones(()))
        self.register_buffer("seen", torch.zeros(()))
        self.num_calls, self.checkpointing = 0, checkpointing

    def forward(self, x):
        for layer in self.hidden:
            x = checkpoint(layer, x, use_reentrant=False) if self.checkpointing else layer(x)
        return self.net[-1](x) * self.scale

    def training_step(self, batch, batch_idx):
        x, y = batch
        logits = checkpoint(self, x, use_reentrant=False) if self.checkpointing == "all" else self(x)
        self.num_calls += 1
        self.seen = self.seen + len(x)
        self.outputs.append(len(x))
        self.metrics["inside"](logits, y)
        self.log("inside", self.metrics["inside"], on_step=False, on_epoch=True)
        return nn.functional.cross_entropy(logits, y)

    def validation_step(self, batch, batch_idx):
        pass


splits_batch_norm = pytest.mark.filterwarnings("ignore:the batch is split.*BatchNorm:wavelet.ScheduleWarning")


@splits_batch_norm
def test_a_module_keeps_its_own_state_and_waves_have_their_own_layers(tmp_path):
    module, logged = Deep(), Logged()
    fitted(tmp_path, WaveletStrategy(**PREDICTED), module, callbacks=[logged])
    assert module.seen == sum(module.outputs) == 96
    assert module.num_calls == 12
    assert module.scale != 1
    assert 0 < logged.found[0]["inside"] < 1


@splits_batch_norm
@pytest.mark.parametrize("checkpointing", ["layers", "all"])
def test_activation_checkpointing_changes_nothing(tmp_path, checkpointing):
    found = []
    for chosen in (False, checkpointing):
        seed_everything(0, verbose=False)
        module = Deep(chosen)
        fitted(tmp_path, WaveletStrategy(**PREDICTED), module)
        found.append(models.trained_weights(module))
    models.assert_same(*found)


@splits_batch_norm
@pytest.mark.parametrize("unbounded", [{"microbatches": 1}, {"fast_dropout": False}], ids=str)
def test_a_budget_is_kept_and_changes_nothing(tmp_path, unbounded):
    """Of all that the default options do, this module gets only the faster dropout, which draws other masks."""
    if "microbatches" not in unbounded:  # a batch that is checked gets all threads, which round differently
        torch.set_num_threads(1)
    found = []
    for options in (unbounded, {"budget": "1x"}):  # both have staggered waves
        seed_everything(0, verbose=False)
        module, strategy = Deep(), WaveletStrategy(**PREDICTED, **options)
        plans = []

        class Plan(Callback):
            def on_train_epoch_end(self, trainer, module, strategy=strategy, plans=plans):
                plans.append(strategy.engine.plan)

        fitted(tmp_path, strategy, module, callbacks=[Plan()])
        found.append(models.trained_weights(module))
    assert plans[-1].peak_step_bytes <= plans[-1].one_wave_step_bytes
    models.assert_same(*found)


def test_a_budget_changes_only_the_rounding_of_the_default_options(tmp_path):
    class WithSGD(OnlyLogs):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)

    moves, overlaps = [], []
    for options in ({}, {"budget": "1x"}):
        module, strategy = WithSGD(), WaveletStrategy(**PREDICTED, **options)
        fitted(tmp_path, strategy, module)
        moves.append([weights_of(module) - weights_of(WithSGD())])
        overlaps.append(strategy.last_schedule.overlap)
    assert overlaps == ["exchange", "backward"]
    assert_close(*moves, 1e-5)


class SharesSettings(Classifier):
    """A layer and the module hold one dict, which a hook changes."""

    def __init__(self):
        super().__init__()
        self.settings = self.net[0].settings = {"scale": 1.0}
        self.net[0].register_forward_hook(lambda layer, _, out: out * layer.settings["scale"])

    def on_train_epoch_start(self):
        self.settings["scale"] = 1.0 + self.current_epoch


class GathersLosses(Classifier):
    """A layer leaves a part of the loss in a list, by a method of the module."""

    def __init__(self):
        super().__init__()
        self.gathered = []
        self.net[0].register_forward_hook(self.gather)

    def gather(self, layer, inputs, out):
        self.gathered.append(out.square().mean())

    def training_step(self, batch, batch_idx):
        self.gathered.clear()
        return super().training_step(batch, batch_idx) + sum(self.gathered)


class ChangesLayers(Classifier):
    """In the middle of the training: another activation, one more layer, one more hook."""

    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.net[1] = nn.Tanh()
            self.net.append(nn.Softplus())
            self.net[0].register_forward_hook(lambda layer, _, out: out / 2)


class SkipsBatches(Classifier):
    def __init__(self):
        super().__init__()
        self.net[0].requires_grad_(False)

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        return None if batch_idx % 3 == 1 else loss


class ReadsWeights(Classifier):
    """By a list of weights, by a recurrent layer, and by a method that is kept as an attribute."""

    def __init__(self):
        super().__init__()
        self.recurrent = nn.GRU(8, 8, batch_first=True)
        self.matrices = [each for each in self.net.parameters() if each.dim() == 2]

    def training_step(self, batch, batch_idx):
        x, y = batch
        logits = self.net(self.recurrent(x[:, None])[0][:, 0])
        return nn.functional.cross_entropy(logits, y) + 0.1 * sum(each.square().sum() for each in self.matrices)


class Twice(nn.Linear):
    def __call__(self, x):
        return 2 * super().__call__(x)


class TakesLayersApart(Classifier):
    """Slices, layers as keys, other weights for a moment, and a layer that is called in its own way."""

    def __init__(self):
        super().__init__()
        self.net.append(Twice(4, 4))
        self.skipped = {self.net[2]}

    def training_step(self, batch, batch_idx):
        x, y = batch
        hidden = self.net[:2](x)
        for layer in self.net[2:]:
            hidden = hidden if layer in self.skipped else layer(hidden)
        fixed = {name: each.detach() for name, each in self.net[:1].named_parameters()}
        small = torch.func.functional_call(self.net[0], {name[2:]: each / 2 for name, each in fixed.items()}, (x,))
        return nn.functional.cross_entropy(hidden, y) + (self.net[0](x) - small).square().mean()


OF_THEIR_OWN = [SharesSettings, GathersLosses, ChangesLayers, SkipsBatches, ReadsWeights, TakesLayersApart]


@pytest.mark.parametrize("kind", OF_THEIR_OWN)
@pytest.mark.parametrize("options", [{}, {**PREDICTED, "waves": 1}])
def test_what_a_module_does_with_itself_has_the_same_effect(tmp_path, kind, options):
    found = []
    for strategy in ("auto", WaveletStrategy(**options)):
        module = kind()
        fitted(tmp_path, strategy, module)
        found.append(models.trained_weights(module))
    for one, other in zip(*found, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-3, atol=1e-5)


def test_a_rule_that_cannot_leave_out_a_batch_says_so(tmp_path):
    with pytest.raises(ValueError, match="'neighbour' cannot leave out a batch"):
        fitted(tmp_path, WaveletStrategy(update="neighbour"), SkipsBatches())


def test_pruning_prunes(tmp_path):
    found = []
    for strategy in ("auto", WaveletStrategy(update="synchronous")):
        module, logged = Classifier(), Logged()
        prunes = ModelPruning("l1_unstructured", amount=0.3, use_lottery_ticket_hypothesis=False)
        fitted(tmp_path, strategy, module, callbacks=[prunes, logged], max_epochs=3)
        found.append(logged.found[-1]["val"])
    assert found[1] == pytest.approx(found[0], rel=1e-4)


def test_the_norm_of_the_gradient_is_known_without_clipping(tmp_path):
    norms = []

    class Norm(Callback):
        def on_train_batch_end(self, trainer, module, *_):
            norms.append(trainer.strategy.last_step.grad_norm)

    module = Classifier()
    batch = next(iter(loader()))
    module.log = lambda *_, **__: None
    module.training_step(batch, 0).backward()
    wanted = torch.nn.utils.get_total_norm([each.grad for each in module.parameters()]).item()
    fitted(tmp_path, WaveletStrategy(), Classifier(), callbacks=[Norm()])
    assert norms[0] == pytest.approx(wanted, rel=1e-4)


def test_what_waves_cannot_do_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"compile cannot be passed to Wavelet.*: compile parts of the module"):
        WaveletStrategy(compile=True)

    class OwnBackward(Classifier):
        def backward(self, loss):
            (0 * loss).backward()

    with pytest.raises(ValueError, match="overrides backward"):
        fitted(tmp_path, WaveletStrategy(**PREDICTED), OwnBackward())

    class SkipsUpdates(Classifier):
        def optimizer_step(self, epoch, batch_idx, optimizer, closure):
            closure() if batch_idx % 2 else optimizer.step(closure=closure)

    with pytest.raises(ValueError, match="runs a batch without optimizer"):
        fitted(tmp_path, WaveletStrategy(**PREDICTED), SkipsUpdates())
    with pytest.raises(ValueError, match="gradient_clip_algorithm"):
        fitted(
            tmp_path, WaveletStrategy(**PREDICTED), Classifier(), gradient_clip_val=1.0, gradient_clip_algorithm="value"
        )


class Logs(Classifier):
    """Logs in all the usual ways, and keeps nothing else."""

    def __init__(self):
        super().__init__()
        self.several = MetricCollection({"macro": MulticlassAccuracy(4), "top2": MulticlassAccuracy(4, top_k=2)})

    def training_step(self, batch, batch_idx):
        x, y = batch
        logits = self.net(x)
        loss = nn.functional.cross_entropy(logits, y)
        self.accuracy.update(logits, y)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        self.log("loss", loss, on_epoch=True, batch_size=len(x))
        self.log_dict(self.several(logits, y))
        self.log_dict({"rate": self.optimizers().param_groups[0]["lr"], "hits": (logits.argmax(1) == y).float().mean()})
        if batch_idx == 2:
            self.log("rare", logits.square().mean())
        return {"loss": loss, "logits": logits}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)


class Watches(Callback):
    def __init__(self):
        self.logs, self.schedules = [], []

    def on_train_batch_end(self, trainer, module, outputs, *_):
        values = {**trainer.callback_metrics, **{f"returned {name}": each for name, each in outputs.items()}}
        self.logs.append({name: each.flatten()[-1].item() for name, each in values.items()})
        if engine := getattr(trainer.strategy, "engine", None):
            self.schedules.append(engine.schedule)


def compare(folder, kind, *, callbacks=list, options=SPLIT, devices=1, **arguments):
    """Compare the weights, and what each batch logs and returns, with unmodified Lightning; return the schedules."""
    strategy = (WaveletStrategy if devices == 1 else WaveletDDPStrategy)(**options)
    modules, watches = (kind(), kind()), (Watches(), Watches())
    for each, module, watch in zip(("auto", strategy), modules, watches, strict=True):
        fitted(folder, each, module, callbacks=[watch, *callbacks()], devices=devices, **arguments)
    assert_close_weights(weights_of(kind()), *map(weights_of, modules))
    torch.testing.assert_close(*(list(module.buffers()) for module in modules), rtol=1e-3, atol=1e-5)
    assert_same_logs(watches[0].logs, watches[1].logs)
    assert modules[0].outputs == modules[1].outputs
    return watches[1].schedules


@pytest.mark.parametrize(
    "arguments",
    [
        {"accumulate_grad_batches": 4, "gradient_clip_val": 0.1},
        {"gradient_clip_val": 0.01, "gradient_clip_algorithm": "value"},
        {"callbacks": lambda: [stock.GradientAccumulationScheduler({1: 3}), stock.EarlyStopping("val")]},
        {"callbacks": lambda: [stock.StochasticWeightAveraging(0.05, swa_epoch_start=1)]},
        pytest.param(
            {"callbacks": lambda: [stock.WeightAveraging()]},
            marks=pytest.mark.skipif(not hasattr(stock, "WeightAveraging"), reason="this Lightning lacks the callback"),
        ),
    ],
    ids=["accumulation", "clipping by value", "changing accumulation", "swa", "averaging"],
)
def test_split_batches_train_and_log_as_in_lightning(tmp_path, arguments):
    assert {each.name for each in compare(tmp_path, Logs, **arguments)} == {"tick-tock"}


class UsesClosure(Logs):
    def configure_optimizers(self):
        return torch.optim.LBFGS(self.parameters(), lr=0.1, max_iter=2)


class KeepsGradients(Logs):
    def optimizer_zero_grad(self, epoch, batch_idx, optimizer):
        if batch_idx % 2:
            optimizer.zero_grad()


class Skips(Logs):
    def training_step(self, batch, batch_idx):
        return None if batch_idx == 3 else super().training_step(batch, batch_idx)


class UsesMetricLater(Logs):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)["loss"]
        return loss * (1 + self.accuracy.compute()) if batch_idx else loss


@pytest.mark.parametrize("kind", [UsesClosure, KeepsGradients, Skips, UsesMetricLater])
def test_unusual_modules_train_as_in_lightning(tmp_path, kind):
    assert compare(tmp_path, kind, options={}, max_epochs=1)


@pytest.mark.parametrize("kind", [UsesClosure, KeepsGradients, Skips])
def test_they_do_so_in_microbatches_too(tmp_path, kind):
    assert compare(tmp_path, kind, max_epochs=1)[0].microbatches > 1


def test_a_step_may_skip_some_of_its_microbatches(tmp_path):
    class SkipsOthers(Logs):
        """Its loss is a sum over the samples of one class."""

        def training_step(self, batch, batch_idx):
            x, y = batch
            if not y.eq(0).any():
                return None
            return nn.functional.cross_entropy(self.net(x[y == 0]), y[y == 0], reduction="sum") / 8

    schedules = compare(tmp_path, SkipsOthers, max_epochs=1)
    assert schedules[-1].microbatches > 1


def test_measurements_for_a_budget_are_not_logged(tmp_path):
    assert compare(tmp_path, UsesMetricLater, options={"budget": "8GiB"})


def test_a_step_that_keeps_a_list_has_an_entry_for_each_batch(tmp_path):
    assert compare(tmp_path, Classifier, options={})


class Manual(Logs):
    automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx)["loss"])
        self.optimizers().step()


def test_manual_optimization_runs_without_an_engine(tmp_path):
    with pytest.warns(UserWarning, match="manual optimization"):
        assert not compare(tmp_path, Manual, options={})


@pytest.mark.parametrize("last", range(1, 9))
def test_the_other_import_name_with_every_size_of_last_batch(last):
    sizes = []

    class Sums(pytorch_lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Classifier().net

        def training_step(self, batch):
            return nn.functional.cross_entropy(self.net(batch[0]), batch[1], reduction="sum")

        def on_train_batch_end(self, *_):
            if engine := getattr(self.trainer.strategy, "engine", None):
                sizes.append(engine.schedule.microbatches)

        configure_optimizers = Logs.configure_optimizers

    modules = Sums(), Sums(), Sums()
    for strategy, module in zip(("auto", other_name.WaveletStrategy(**SPLIT)), modules[1:], strict=True):
        pytorch_lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=1, barebones=True).fit(
            module, loader(8 + last)
        )
    assert_close_weights(*map(weights_of, modules))
    assert sizes[0] > 1


class Normalizes(Logs):
    def __init__(self):
        super().__init__()
        self.net.insert(2, nn.BatchNorm1d(16))


def weight_averaging():
    return [stock.StochasticWeightAveraging(0.05, swa_epoch_start=1, annealing_epochs=1)]


def on_ranks(folder):
    """Two epochs with dropout, and the second of them once more from a checkpoint; then ranks that train apart."""
    cost.MIN_WORK = 0
    first, *_ = compare(folder, Logs, devices=2, accumulate_grad_batches=2)
    assert first.microbatches > 1, first
    compare(folder, Logs, devices=2, options={}, accumulate_grad_batches=2)
    compare(folder, Logs, devices=2, options={"exchange": "LocalSGD(period=1)"})
    compare(folder, Manual, devices=2, options={})
    compare(folder, Normalizes, devices=2, options={}, callbacks=weight_averaging)
    rank, found = int(os.environ["RANK"]), []
    for saved in (None, f"{folder}/epoch=0.ckpt"):
        module = Classifier(dropout=0.2)
        torch.manual_seed(rank)
        saves = ModelCheckpoint(folder, filename="{epoch}", save_top_k=-1)
        fitted(folder, WaveletDDPStrategy(), module, devices=2, callbacks=[saves], checkpoint=saved)
        found.append(models.trained_weights(module))
    module = Classifier()
    fitted(folder, WaveletDDPStrategy(exchange="LocalSGD(period=2)"), module, devices=2, max_epochs=1)
    found.append(models.trained_weights(module))
    torch.save(found, f"{folder}/{rank}.pt")


@pytest.mark.distributed
def test_two_ranks_have_the_same_weights_and_resume_bitwise(tmp_path):
    command(tmp_path, function=on_ranks)
    (first, resumed, apart), (second, also, the_other) = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    for other in (second, resumed, also):
        models.assert_same(first, other)
    models.assert_same(apart, the_other)
