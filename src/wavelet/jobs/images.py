"""A job that fine-tunes a Hugging Face model to classify images, which are read from disk batch by batch."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from wavelet.jobs.batches import num_ranks, own_rank
from wavelet.jobs.data.image_files import open_image
from wavelet.jobs.datafile import Examples
from wavelet.jobs.hub import from_pretrained
from wavelet.jobs.pretrained import (
    PretrainedJob,
    accuracy,
    adamw,
    classification_loss,
    configuration,
    load_model,
)
from wavelet.jobs.settings import FineTuning, TrainingData, held_out_from

_BATCH_SIZE = 16
"""At this batch size, ResNet-50's activations take about 1.5 GB."""
_LEARNING_RATE = 2e-4
_TRIAL_SIZES = (96, 64), (64, 128)


class _Images(Dataset[dict[str, Any]]):
    """A dataset of image paths with class ids. It loads each image and applies the model's image processor."""

    def __init__(self, samples: list[tuple[str, int]], processor: Any) -> None:
        self._samples = samples
        self._processor = processor

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> dict[str, Any]:
        path, label = self._samples[index]
        return {"pixel_values": _pixels(self._processor, open_image(path)), "labels": label}


def image_job(
    source: str, data: TrainingData, settings: FineTuning, *, seed: int = 0, batch_size: int | None = None
) -> PretrainedJob:
    """Fine-tune the model `source` on shuffled batches, without augmentation.

    Raises:
        ValueError: The model cannot be loaded, or does not suit the images.
        ImportError: transformers is not installed.
    """
    config = configuration(source, data.examples, settings)
    processor = from_pretrained("AutoImageProcessor", source)
    _, height, width = _common_shape(source, processor)

    def samples_of(examples: Examples) -> list[tuple[str, int]]:
        assert examples.labels is not None
        return [(path, config.label2id[label]) for path, label in zip(examples.texts, examples.labels, strict=True)]

    samples = samples_of(data.examples)
    validation, samples = (samples_of(data.validation), samples) if data.validation else held_out_from(samples)
    model = load_model("AutoModelForImageClassification", source, seed, config=config, ignore_mismatched_sizes=True)
    size, training = min(batch_size or _BATCH_SIZE, len(samples)), _Images(samples, processor)
    return PretrainedJob(
        model,
        adamw(model, settings, default_rate=_LEARNING_RATE),
        classification_loss,
        DataLoader(training, size, sampler=DistributedSampler(training, num_ranks(), own_rank(), seed=seed)),
        validation=DataLoader(_Images(validation, processor), size) if validation else None,
        metric=accuracy,
        clip_grad_norm=1.0,
        seed=seed,
        name=Path(source).name or source,
        image_processor=processor,
        summary=data.summary(),
        tokenized=[f"The model's image processor gives each image {width} × {height} pixels."],
    )


def _pixels(processor: Any, image: Any) -> Tensor:
    pixels: Tensor = processor(images=[image], return_tensors="pt")["pixel_values"][0]
    return pixels


def _common_shape(source: str, processor: Any) -> tuple[int, ...]:
    from PIL import Image

    shapes = {tuple(_pixels(processor, Image.new("RGB", size)).shape) for size in _TRIAL_SIZES}
    if len(shapes) > 1:
        raise ValueError(
            f"The image processor of {source} leaves images in different sizes, which cannot be stacked: give another "
            "model, or resize them in a job file."
        )
    return shapes.pop()
