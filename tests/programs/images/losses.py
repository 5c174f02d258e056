"""The losses of the programs, and the metrics that they get in Lightning."""

from torch import nn
from torch.nn import functional as F
from torchmetrics import MeanSquaredError

from .uses import ramp


def _targets_for(output, batch):
    """The network may have left out images, and has changed their size."""
    return F.interpolate(batch["images"][: len(output)], output.shape[2:]).contiguous()


OBJECTIVES = {
    "regress": lambda output, batch: F.mse_loss(output, _targets_for(output, batch)),
    "subtract": lambda output, batch: (_targets_for(output, batch) - output).square().mean(),
    "segment": lambda output, batch: F.cross_entropy(output, _targets_for(output, batch).argmax(1)),
    "classify": lambda output, batch: F.cross_entropy(output.square().mean((2, 3)), batch["classes"][: len(output)]),
    "flatten": lambda output, _: (output.flatten() - ramp(output)).square().mean(),
}
RETURNS = {
    "output": lambda output: output,
    "detached": lambda output: output.detach(),
    "probabilities": lambda output: output.sigmoid(),
    "slice": lambda output: output[:, :2],
    "permuted": lambda output: output.permute(0, 2, 3, 1),
    "mask": lambda output: output.isfinite(),
}


class Loss:
    def __init__(self, objective, returns):
        self.objective = OBJECTIVES[objective]
        self.returned = RETURNS.get(returns)

    def __call__(self, model, batch):
        output = model(batch["images"], batch)
        loss = self.objective(output, batch)
        return loss if self.returned is None else {"loss": loss, "images": self.returned(output)}


class ImageMetric(nn.Module):
    """Gives the returned images to a metric that views them as a vector, and logs it in one of the `WAYS`."""

    WAYS = "update", "log the value", "use the value"

    def __init__(self, way, is_contiguous):
        super().__init__()
        self.way = way
        self.is_contiguous = is_contiguous
        self.error = MeanSquaredError()

    def forward(self, log, images):
        images = images.float() if self.is_contiguous else images.float().contiguous()
        targets = images.new_ones(images.shape)
        if self.way == "update":
            self.error.update(images, targets)
        elif self.way == "log the value":
            log("error", self.error(images, targets), batch_size=1)
        else:
            log("error", 100 * self.error(images, targets), batch_size=1)
        log("error of the epoch", self.error, on_step=False, on_epoch=True, batch_size=1)
