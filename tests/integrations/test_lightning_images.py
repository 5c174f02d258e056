"""Metrics and returned images are those of unmodified Lightning, and the step keeps the fast convolutions."""

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader
from torchmetrics import CatMetric, MeanAbsoluteError, MeanSquaredError, Metric, MetricCollection
from torchmetrics.classification import MulticlassConfusionMatrix

from wavelet.integrations.lightning import WaveletStrategy

from .compare import assert_close_weights, assert_same_logs, weights_of

pytestmark = pytest.mark.filterwarnings("ignore:.*does not have many workers")
NUM_BATCHES = 6
with_both_norms = pytest.mark.parametrize(
    "norm", [lambda: nn.BatchNorm2d(32), lambda: nn.GroupNorm(4, 32)], ids=["BatchNorm", "GroupNorm"]
)


class Denoiser(LightningModule):
    def __init__(self, norm):
        super().__init__()
        torch.manual_seed(0)
        convolutions = nn.Conv2d(32, 32, 3, padding=1), nn.Conv2d(32, 3, 1)
        self.network = nn.Sequential(nn.Conv2d(3, 32, 3, padding=1), norm(), nn.SiLU(), *convolutions)
        self.error = MeanSquaredError()  # which views its arguments as vectors
        self.several = MetricCollection([MeanAbsoluteError(), MeanSquaredError()])
        self.history = CatMetric()
        self.confusion = MulticlassConfusionMatrix(400)
        self.logs, self.results, self.schedules = [], [], []

    def on_train_batch_end(self, result, *_):
        self.logs.append({name: value.item() for name, value in self.trainer.callback_metrics.items()})
        self.results.append(result)
        self.schedules.append(getattr(self.trainer.strategy, "last_schedule", None))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)

    def metric_states(self):
        return [(module.update_count, module.metric_state) for module in self.modules() if isinstance(module, Metric)]


def compare(kind, norm):
    """Return for each batch whether it has had the kernels."""
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    start, plain, ours = kind(norm), kind(norm), kind(norm)
    loader = DataLoader(torch.randn(NUM_BATCHES * 4, 3, 8, 8), batch_size=4)
    for module, strategy in ((plain, "auto"), (ours, WaveletStrategy())):
        Trainer(accelerator="cpu", strategy=strategy, max_epochs=1, **quiet).fit(module, loader)
    assert_close_weights(*map(weights_of, (start, plain, ours)))
    assert_same_logs(plain.logs, ours.logs)
    torch.testing.assert_close(ours.metric_states(), plain.metric_states(), rtol=1e-4, atol=1e-4)
    torch.testing.assert_close(ours.results, plain.results, rtol=1e-4, atol=1e-4, check_stride=True)
    return ["fast convolutions" in schedule.rewritten for schedule in ours.schedules]


def computed(metric, *arguments):
    metric.update(*arguments)
    return metric.compute()


USES = {
    "product": lambda module, output, images: 100 * module.error(output, images),
    "method": lambda module, output, images: module.error(output, images).sqrt(),
    "number": lambda module, output, images: module.error(output, images).item(),
    "compute": lambda module, output, images: computed(module.error, output, images),
    "collection": lambda module, output, images: sum(computed(module.several, output, images).values()),
    "list": lambda module, output, _: computed(module.history, output.square().mean()).sum(),
    "large state": lambda module, _, images: computed(module.confusion, images.argmax(1), images.argmin(1)).max(),
}


def using(use, first_step=0):
    class UsesValue(Denoiser):
        def training_step(self, images, index):
            output = self.network(images)
            loss = F.mse_loss(output, images)
            if index < first_step:
                return loss
            value = 1.0 + use(self, output.detach().contiguous(), images)
            self.log("value", value)
            return loss + loss / value

    return UsesValue


@with_both_norms
@pytest.mark.parametrize("use", USES)
def test_a_step_that_uses_the_value_of_a_metric_keeps_the_kernels(use, norm):
    assert all(compare(using(USES[use]), norm))


@with_both_norms
@pytest.mark.parametrize("use", ["product", "large state"])
def test_so_does_one_that_begins_to_use_it_later(use, norm):
    assert all(compare(using(USES[use], first_step=3), norm))


@with_both_norms
def test_a_metric_may_be_the_loss(norm):
    class Minimizes(Denoiser):
        def training_step(self, images):
            return self.error(self.network(images).contiguous(), images)

    assert all(compare(Minimizes, norm))


@with_both_norms
@pytest.mark.parametrize(
    "measure",
    [
        lambda module, *pair: module.error.update(*pair),
        lambda module, *pair: module.log("error", module.error(*pair)),
        lambda module, *pair: module.log_dict(module.several(*pair)),
    ],
    ids=["update", "forward", "collection"],
)
def test_a_metric_gets_the_plain_layout(measure, norm):
    class Measures(Denoiser):
        def training_step(self, images):
            output = self.network(images)
            measure(self, output, images)
            return F.mse_loss(output, images)

    assert all(compare(Measures, norm))


@with_both_norms
def test_returned_images_have_the_plain_layout(norm):
    class Returns(Denoiser):
        def training_step(self, images):
            output = self.network(images)
            return {"loss": F.mse_loss(output, images), "output": output.detach(), "more": [output, output.isfinite()]}

    assert all(compare(Returns, norm))
