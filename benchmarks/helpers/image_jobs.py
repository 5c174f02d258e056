"""Convolutional networks and a vision transformer, and real images for them that need no download."""

import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import torch
import transformers
from sklearn import datasets
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet.jobs.pretrained import load_model

NUM_CLASSES = 10
Batch = dict[str, Tensor]


def pretrained_resnet(depth: int, seed: int = 0) -> nn.Module:
    options = {"num_labels": NUM_CLASSES, "ignore_mismatched_sizes": True}
    return load_model("AutoModelForImageClassification", f"microsoft/resnet-{depth}", seed, **options)


def dinov2() -> nn.Module:
    return load_model("AutoModelForImageClassification", "facebook/dinov2-small", 0, num_labels=NUM_CLASSES)


def mobilenet() -> nn.Module:
    """It pads as torchvision's does."""
    config = transformers.MobileNetV2Config(num_labels=NUM_CLASSES, tf_padding=False)
    return transformers.MobileNetV2ForImageClassification(config)


def yolo() -> nn.Module:
    """YOLO11n, whose blocks split and join their channels. It needs ultralytics and torchvision."""
    os.environ["YOLO_OFFLINE"] = "true"
    os.environ.setdefault("OMP_NUM_THREADS", str(torch.get_num_threads()))  # or the import sets one thread
    from ultralytics.cfg import get_cfg
    from ultralytics.nn.tasks import DetectionModel

    model = DetectionModel("yolo11n.yaml", nc=NUM_CLASSES, verbose=False)
    model.args = get_cfg()
    return model


def of_torchvision(name: str) -> nn.Module:
    from torchvision.models import get_model

    return get_model(name, num_classes=NUM_CLASSES)


def vgg() -> nn.Module:
    """The 13 convolutions of VGG-16 with BatchNorm, and one linear layer in place of its three."""
    layers: list[nn.Module] = []
    channels = 3
    for width, depth in (64, 2), (128, 2), (256, 3), (512, 3), (512, 3):
        for _ in range(depth):
            layers += nn.Conv2d(channels, width, 3, padding=1), nn.BatchNorm2d(width), nn.ReLU(inplace=True)
            channels = width
        layers.append(nn.MaxPool2d(2))
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, NUM_CLASSES))


def two_convolutions() -> nn.Module:
    """It has the layers of PyTorch's MNIST example, for three colours."""
    features = nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.25)
    head = nn.Flatten(), nn.Linear(64 * 12 * 12, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, NUM_CLASSES)
    return nn.Sequential(*features, *head)


def four_convolutions() -> nn.Module:
    """A usual first network for CIFAR-10, without any normalization."""
    layers: list[nn.Module] = []
    for channels, width in (3, 32), (32, 64):
        layers += nn.Conv2d(channels, width, 3, padding=1), nn.ReLU(), nn.Conv2d(width, width, 3, padding=1), nn.ReLU()
        layers.append(nn.MaxPool2d(2))
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64 * 8 * 8, 256), nn.ReLU(), nn.Linear(256, NUM_CLASSES))


def frozen_resnet() -> nn.Module:
    """ResNet-18 trains all its weights, but keeps the statistics of its BatchNorm layers."""
    return pretrained_resnet(18).eval()


class UNet(nn.Module):
    """Has four resolutions, each with two convolutions, GroupNorm and SiLU on the way down and on the way up."""

    def __init__(self) -> None:
        super().__init__()
        self.down = nn.ModuleList(map(self._block, (3, 32, 64), (32, 64, 128)))
        self.middle = self._block(128, 256)
        self.up = nn.ModuleList(self._block(3 * width, width) for width in (128, 64, 32))
        self.head = nn.Conv2d(32, 3, 1)

    def forward(self, images: Tensor) -> Tensor:
        skips = []
        for block in self.down:
            skips.append(block(images))
            images = F.max_pool2d(skips[-1], 2)
        images = self.middle(images)
        for block in self.up:
            images = block(torch.cat([F.interpolate(images, scale_factor=2), skips.pop()], dim=1))
        return self.head(images)

    @staticmethod
    def _block(channels: int, width: int) -> nn.Module:
        block = nn.Sequential()
        for inputs in channels, width:
            block.extend([nn.Conv2d(inputs, width, 3, padding=1), nn.GroupNorm(8, width), nn.SiLU()])
        return block


def classify(model: nn.Module, batch: Batch) -> Tensor:
    output = model(batch["pixel_values"])
    return F.cross_entropy(getattr(output, "logits", output), batch["labels"])


def sharpen(model: nn.Module, batch: Batch) -> Tensor:
    images = batch["pixel_values"]
    return F.mse_loss(model(F.interpolate(images[..., ::4, ::4], scale_factor=4)), images)


def detect(model: nn.Module, batch: Batch) -> Tensor:
    """Return YOLO's own loss, for one box in the middle of each image."""
    count = len(batch["labels"])
    boxes = {"batch_idx": torch.arange(count), "cls": batch["labels"], "bboxes": torch.full((count, 4), 0.5)}
    terms, _ = model({"img": batch["pixel_values"], **boxes})
    return terms.sum() / count


class ImageJob(NamedTuple):
    build: Callable[[], nn.Module]
    batch_size: int
    pixels: int
    loss: Callable[[nn.Module, Batch], Tensor] = classify
    steps_per_turn: int = 2

    def batches(self, count: int) -> Iterator[Batch]:
        """Yield random crops of scikit-learn's two photographs, each labelled with how far to the right it lies."""
        photographs = torch.cat(list(map(torch.tensor, datasets.load_sample_images().images)), dim=1)
        crops = (photographs / 64 - 2).unfold(0, self.pixels, 1).unfold(1, self.pixels, 1)
        generator = torch.Generator().manual_seed(0)
        for _ in range(count):
            tops, lefts = (torch.randint(size, (self.batch_size,), generator=generator) for size in crops.shape[:2])
            yield {"pixel_values": crops[tops, lefts].contiguous(), "labels": NUM_CLASSES * lefts // crops.size(1)}


def sgd(model: nn.Module, *, fused: bool | None = None) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9, fused=fused)


JOBS = {
    "resnet18": ImageJob(partial(pretrained_resnet, 18), 8, 224),
    "resnet50": ImageJob(partial(pretrained_resnet, 50), 16, 128),
    "vgg16-bn": ImageJob(vgg, 8, 128),
    "mobilenet": ImageJob(mobilenet, 16, 160),
    "unet": ImageJob(UNet, 8, 128, sharpen),
    "dinov2": ImageJob(dinov2, 16, 112),
}
SMALL = {
    "two-convolutions": ImageJob(two_convolutions, 64, 28, steps_per_turn=8),
    "four-convolutions": ImageJob(four_convolutions, 64, 32, steps_per_turn=4),
    "resnet18-frozen": ImageJob(frozen_resnet, 8, 96, steps_per_turn=4),
}
"""Their steps are so short that a turn needs more of them."""
LIGHT = {
    "mobilenet-v3": ImageJob(partial(of_torchvision, "mobilenet_v3_large"), 16, 160),
    "efficientnet": ImageJob(partial(of_torchvision, "efficientnet_b0"), 16, 160),
    "yolo": ImageJob(yolo, 8, 320, detect),
}
"""People choose these for a CPU. They need torchvision, and YOLO also ultralytics, which CI does not install."""
