"""The built-in jobs digits-cnn, digits-mobile and mlp-small-ops classify scikit-learn's 1797 handwritten digits.

The images are enlarged and shifted at random.
"""

from collections.abc import Callable
from functools import cache, partial
from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from wavelet.jobs.batches import RandomBatches, ordered_batches
from wavelet.jobs.job import Job, set_seeds

type DigitBatch = tuple[Tensor, Tensor]
"""Images, float32 of shape ``(batch, 1, size, size)`` from 0 to 1, and labels, int64 of shape ``(batch,)``."""

_NUM_VALIDATION = 360
_VALIDATION_BATCH = 60


def digit_batches(size: int, batch_size: int) -> tuple[RandomBatches[DigitBatch], list[DigitBatch]]:
    """A loader of randomly shifted images (by at most an eighth of `size`), and the validation batches, unshifted.

    The last 360 digits are the validation data. They come from different writers than the first digits.

    Raises:
        ValueError: `batch_size` is out of range.
        ImportError: scikit-learn is missing.
    """
    images, labels = _load()
    images = F.interpolate(images, size=(size, size), mode="bilinear")
    margin = size // 8
    num_shifts = 2 * margin + 1
    # A view of shape (samples, 1, shift down, shift right, size, size).
    shifted = F.pad(images, [margin] * 4).unfold(2, size, 1).unfold(3, size, 1)

    def training_batch(numbers: Tensor) -> DigitBatch:
        down, right = torch.randint(num_shifts, (2, len(numbers)))
        return shifted[numbers, :, down, right], labels[numbers]

    def validation_batch(numbers: Tensor) -> DigitBatch:
        numbers = num_train + numbers
        return images[numbers], labels[numbers]

    num_train = len(images) - _NUM_VALIDATION
    loader = RandomBatches(num_train, batch_size, training_batch)
    return loader, ordered_batches(_NUM_VALIDATION, _VALIDATION_BATCH, validation_batch)


class StagedNetwork(nn.Module):
    """A CNN from images ``(batch, 1, size, size)`` to logits ``(batch, 10)``. Its stages 2 and 3 halve the image.

    Args:
        block: ``block(channels, width, stride)`` builds a module that maps ``(batch, channels, h, w)`` to ``(batch,
            width, h/stride, w/stride)``.
        channels: The number of channels in the first of the three stages. Each later stage doubles it.
        activation: The activation after the first convolution.
    """

    def __init__(self, block: Callable[[int, int, int], nn.Module], channels: int, activation: nn.Module) -> None:
        super().__init__()
        self.stem = nn.Sequential(
            nn.Conv2d(1, channels, 3, padding=1, bias=False), nn.BatchNorm2d(channels), activation
        )
        widths = [channels] * 4 + [2 * channels] * 3 + [4 * channels] * 3
        self.blocks = nn.Sequential(*(block(a, b, 1 if a == b else 2) for a, b in pairwise(widths)))
        self.head = nn.Linear(4 * channels, 10)

    def forward(self, images: Tensor) -> Tensor:
        x = self.blocks(self.stem(images))
        logits: Tensor = self.head(x.mean((2, 3)))
        return logits


def digit_job(
    name: str, make_model: Callable[[], nn.Module], size: int, *, seed: int, batch_size: int, **options: Any
) -> Job:
    """Build a job that classifies digits resized to ``size`` × ``size``. ``options`` go to `torch.optim.SGD`."""
    set_seeds(seed)
    loader, validation = digit_batches(size, batch_size)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), **options)
    return Job(model, optimizer, digit_loss, loader, validation=validation, metric=digit_metric, seed=seed, name=name)


def digit_loss(model: nn.Module, batch: DigitBatch) -> Tensor:
    """Cross-entropy in nats, mean over the batch; the model returns logits ``(batch, 10)``."""
    images, labels = batch
    return F.cross_entropy(model(images), labels)


def digit_metric(model: nn.Module, batch: DigitBatch) -> Tensor:
    """Return the accuracy on a batch, from 0 to 1."""
    images, labels = batch
    guesses: Tensor = model(images).argmax(1)
    return guesses.eq(labels).float().mean()


@cache
def _load() -> DigitBatch:
    try:
        from sklearn.datasets import load_digits
    except ImportError as error:
        raise ImportError("The digits come with scikit-learn: install it with `pip install scikit-learn`.") from error
    digits = load_digits()
    images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
    return images, torch.tensor(digits.target, dtype=torch.int64)


class Residual(nn.Module):
    """ResNet's basic block, ``(batch, channels, h, w)`` → ``(batch, width, h/stride, w/stride)``."""

    def __init__(self, channels: int, width: int, stride: int) -> None:
        super().__init__()
        self.branch = nn.Sequential(
            nn.Conv2d(channels, width, 3, stride, padding=1, bias=False),
            nn.BatchNorm2d(width),
            nn.ReLU(),
            nn.Conv2d(width, width, 3, padding=1, bias=False),
            nn.BatchNorm2d(width),
        )
        self.shortcut: nn.Module = nn.Identity()
        if (channels, 1) != (width, stride):
            self.shortcut = nn.Sequential(nn.Conv2d(channels, width, 1, stride, bias=False), nn.BatchNorm2d(width))

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.shortcut(x) + self.branch(x))


def digits_cnn(*, seed: int = 0, batch_size: int = 16) -> Job:
    """Build the job digits-cnn: digits enlarged to 16×16, and SGD with Nesterov momentum and weight decay."""
    options = {"lr": 0.02, "momentum": 0.9, "weight_decay": 5e-4, "nesterov": True}
    make_model = partial(StagedNetwork, Residual, 24, nn.ReLU())
    return digit_job("digits-cnn", make_model, 16, seed=seed, batch_size=batch_size, **options)


class SqueezeExcite(nn.Module):
    """Scales each channel of ``(batch, channels, h, w)`` by a gate that is computed from the pooled image."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.gate = nn.Sequential(
            nn.AdaptiveAvgPool2d(1),
            nn.Conv2d(channels, channels // 4, 1),
            nn.ReLU(),
            nn.Conv2d(channels // 4, channels, 1),
            nn.Hardsigmoid(),
        )

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = x * self.gate(x)
        return output


class InvertedResidual(nn.Module):
    """MobileNet's block, ``(batch, channels, h, w)`` → ``(batch, width, h/stride, w/stride)``.

    It expands, convolves depthwise and projects. It has a skip connection if input and output have the same shape.
    """

    def __init__(self, channels: int, width: int, stride: int) -> None:
        super().__init__()
        wide = 4 * channels
        self.is_residual = (channels, 1) == (width, stride)
        self.branch = nn.Sequential(
            nn.Conv2d(channels, wide, 1, bias=False),
            nn.BatchNorm2d(wide),
            nn.Hardswish(),
            nn.Conv2d(wide, wide, 3, stride, padding=1, groups=wide, bias=False),
            nn.BatchNorm2d(wide),
            nn.Hardswish(),
            SqueezeExcite(wide),
            nn.Conv2d(wide, width, 1, bias=False),
            nn.BatchNorm2d(width),
        )

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.branch(x)
        return x + output if self.is_residual else output


def digits_mobile(*, seed: int = 0, batch_size: int = 16) -> Job:
    """Build the job digits-mobile: digits enlarged to 16×16, and SGD with momentum and weight decay."""
    options = {"lr": 0.03, "momentum": 0.9, "weight_decay": 5e-4}
    make_model = partial(StagedNetwork, InvertedResidual, 16, nn.Hardswish())
    return digit_job("digits-mobile", make_model, 16, seed=seed, batch_size=batch_size, **options)


_SMALL = 8


class GatedBlock(nn.Module):
    """A gated layer with a skip connection, ``(batch, width)`` → the same."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.value = nn.Linear(width, width)
        self.gate = nn.Linear(width, width)
        self.output = nn.Linear(width, width)
        self.scale = nn.Parameter(torch.full((width,), 0.1))

    def forward(self, x: Tensor) -> Tensor:
        normal = self.norm(x)
        mixed = self.output(torch.tanh(self.value(normal)) * torch.sigmoid(self.gate(normal)))
        output: Tensor = x + self.scale * mixed
        return output


class SmallOpsMLP(nn.Module):
    """Images ``(batch, 1, 8, 8)`` → logits ``(batch, 10)``."""

    def __init__(self, width: int = 32, num_blocks: int = 128) -> None:
        super().__init__()
        self.stem = nn.Sequential(nn.Flatten(), nn.Linear(_SMALL * _SMALL, width))
        self.blocks = nn.Sequential(*(GatedBlock(width) for _ in range(num_blocks)))
        self.head = nn.Linear(width, 10)

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.head(self.blocks(self.stem(images)))
        return logits


def mlp_small_ops(*, seed: int = 0, batch_size: int = 32) -> Job:
    """Build the job mlp-small-ops: digits at their original 8×8, and plain SGD."""
    return digit_job("mlp-small-ops", SmallOpsMLP, _SMALL, seed=seed, batch_size=batch_size, lr=0.2)
