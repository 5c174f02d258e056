"""Lightning's validation, test and prediction against those of its own strategies."""

import copy

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import Precision
from torch.nn import functional as F
from torch.utils.data import DataLoader
from torchmetrics import AUROC, Accuracy, F1Score, MetricCollection

import wavelet
from tests.engine.test_evaluator import convolutional, images
from tests.exchange.ranks import command
from tests.support.texts import WORDS, Text, pooled, texts
from wavelet.integrations.lightning import WaveletDDPStrategy, WaveletStrategy
from wavelet.integrations.summary import SUMMARY
from wavelet.testing import as_large_model

from .compare import weights_of
from .launcher.lightning_script import make_trainer

pytestmark = [pytest.mark.usefixtures("large_models"), pytest.mark.filterwarnings("ignore:No positive samples")]
CLASSES = {"task": "multiclass", "num_classes": WORDS}


class Texts(LightningModule):
    """Its step logs, appends to a list, and uses metrics in each of the usual ways."""

    def __init__(self):
        super().__init__()
        self.network = self.make_network()
        self.accuracy, self.area = Accuracy(**CLASSES), AUROC(**CLASSES)
        self.grouped = MetricCollection([Accuracy(**CLASSES, average="macro"), F1Score(**CLASSES, average="macro")])
        self.kept = []

    def make_network(self):
        return Text(dropout=0.1)

    def forward(self, batch):
        return pooled(self.network, batch)

    def training_step(self, batch):
        return F.cross_entropy(self(batch), batch["classes"])

    def validation_step(self, batch, batch_idx):
        scores, classes = self(batch), batch["classes"]
        self.kept.append((batch_idx, scores, 100 * self.accuracy(scores, classes)))
        self.area.update(scores, classes)
        self.grouped.update(scores, classes)
        self.log("loss", F.cross_entropy(scores, classes), sync_dist=True)
        self.log_dict({"accuracy": self.accuracy, "area": self.area})
        self.log_dict(self.grouped)

    test_step = validation_step

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def batch_at(self, numbers):
        return texts(numbers[0])

    def val_dataloader(self):
        return DataLoader(range(4), collate_fn=self.batch_at)

    train_dataloader = test_dataloader = predict_dataloader = val_dataloader


class Images(Texts):
    def make_network(self):
        return convolutional().train()

    def forward(self, batch):
        return self.network(batch["images"]).mean((2, 3))[:, :WORDS]

    def batch_at(self, numbers):
        return {"images": images(numbers[0]), "classes": torch.arange(8) + numbers[0]}


def is_fast(schedule):
    return schedule.computed < 1 or "fast convolutions" in schedule.rewritten


def compare(kind, method="validate", strategy=WaveletStrategy, **arguments):
    """Assert that two passes give Lightning's own results, and return the last schedule."""
    outcomes = []
    for chosen in ("auto", strategy()):
        module, trainer = kind(), make_trainer(strategy=chosen, **arguments)
        outcomes.append([getattr(trainer, method)(module), getattr(trainer, method)(module), module.kept])
    torch.testing.assert_close(*outcomes, rtol=1e-4, atol=1e-5)
    return trainer.strategy.last_evaluation_schedule


@pytest.mark.parametrize("method", ["validate", "test", "predict"])
@pytest.mark.parametrize("kind", [Texts, Images])
def test_each_loop_gains_and_counts_each_batch_once(kind, method):
    schedule = compare(kind, method)
    assert is_fast(schedule), schedule


@pytest.mark.parametrize("kind", [Texts, Images])
def test_training_has_the_same_bits_with_and_without_it(kind):
    fast, plain = (make_trainer(strategy=WaveletStrategy(fast_evaluation=on), max_epochs=2) for on in (True, False))
    for trainer in (fast, plain):
        trainer.fit(kind())
    assert torch.equal(weights_of(fast.model), weights_of(plain.model))
    torch.testing.assert_close(fast.callback_metrics, plain.callback_metrics)
    assert is_fast(fast.strategy.last_evaluation_schedule)
    assert plain.strategy.last_evaluation_schedule is None
    assert copy.deepcopy(fast.strategy).last_evaluation_schedule is None


def test_the_launchers_patch_evaluates_that_way(capsys):
    wanted, trainer = make_trainer().validate(Texts()), make_trainer()
    with wavelet.patch():
        torch.testing.assert_close(trainer.validate(Texts()), wanted, rtol=1e-4, atol=1e-5)
    SUMMARY.report()
    assert "in evaluation:\n  Optimized forwards: 4\n" in capsys.readouterr().err


def test_a_step_that_writes_a_file_does_so_once_and_in_inference_mode(tmp_path):
    class Writes(Texts):
        def predict_step(self, batch):
            with (tmp_path / "sizes").open("a") as file:
                print(len(self(batch)), torch.is_inference_mode_enabled(), file=file)
            return 0

    assert is_fast(compare(Writes, "predict"))
    assert (tmp_path / "sizes").read_text() == "12 True\n" * 16


@pytest.mark.parametrize("inference_mode", [True, False])
def test_a_hook_reads_what_the_step_has_added_to_the_batch(inference_mode):
    class EditsForHook(Texts):
        def validation_step(self, batch):
            batch["scores"] = self(batch)

        def on_validation_batch_end(self, outputs, batch, batch_idx):
            self.kept.append(batch["scores"])

    assert is_fast(compare(EditsForHook, inference_mode=inference_mode))


class TakesIterator(Texts):
    def validation_step(self, dataloader_iter):
        self.kept.append(self(next(dataloader_iter)[0]))


class NeedsGradients(Texts):
    def on_validation_start(self):
        torch.set_grad_enabled(True)

    def validation_step(self, batch):
        self.kept.append(self(batch).requires_grad)


@pytest.mark.parametrize("kind", [TakesIterator, NeedsGradients])
def test_a_step_that_takes_an_iterator_or_gradients_gains_too(kind):
    assert is_fast(compare(kind, inference_mode=False))


def test_a_step_edits_the_batches_that_its_loader_keeps():
    class Edits(Texts):
        def validation_step(self, batch):
            batch["scores"] = self(batch)
            batch["classes"] = batch.pop("classes") + 1

    batches, wanted = ([texts(seed) for seed in range(3)] for _ in range(2))
    strategy = WaveletStrategy()
    make_trainer(strategy=strategy).validate(Edits(), DataLoader(batches, None, collate_fn=lambda batch: batch))
    make_trainer().validate(Edits(), DataLoader(wanted, None, collate_fn=lambda batch: batch))
    torch.testing.assert_close(batches, wanted)
    assert is_fast(strategy.last_evaluation_schedule)


def test_a_step_that_writes_to_an_inference_tensor_gains_too():
    class Adds(Texts):
        def on_validation_epoch_start(self):
            self.total = torch.zeros(WORDS)

        def validation_step(self, batch):
            self.total += self(batch).sum(0)
            self.kept.append(self.total.clone())

    assert is_fast(compare(Adds))


def test_the_summary_knows_of_an_evaluation_that_was_left_alone(capsys):
    with wavelet.patch(fast_evaluation=False):
        make_trainer().validate(Texts())
        SUMMARY.report()
    assert "fast evaluation is turned off" in capsys.readouterr().err


def test_a_precision_plugin_of_the_users_surrounds_each_step_once():
    class Counting(Precision):
        steps = 0

        def forward_context(self):
            self.steps += 1
            return super().forward_context()

    plugin = Counting()
    make_trainer(strategy=WaveletStrategy(), plugins=plugin).validate(Texts())
    assert plugin.steps == 4


def on_ranks():
    with as_large_model():
        for kind, method in ((Texts, "validate"), (Images, "test"), (Texts, "predict")):
            assert is_fast(compare(kind, method, WaveletDDPStrategy, devices=2))


@pytest.mark.distributed
def test_two_ranks_get_lightnings_own_results():
    command(function=on_ranks)
