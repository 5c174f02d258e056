"""A job that fine-tunes a Hugging Face model to classify images, which are read from disk batch by batch."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader, Dataset, DistributedSampler

from wavelet.jobs.batches import num_ranks, own_rank
from wavelet.jobs.data.image_files import ImageSource
from wavelet.jobs.datafile import Examples
from wavelet.jobs.hub import from_pretrained
from wavelet.jobs.pixels import PixelReader, pixels_of
from wavelet.jobs.pretrained import (
    PretrainedJob,
    accuracy,
    adamw,
    classification_loss,
    configuration,
    load_model,
)
from wavelet.jobs.reading_record import ReadingRecord
from wavelet.jobs.settings import FineTuning, TrainingData, held_out_from

_BATCH_SIZE = 16
"""At this batch size, ResNet-50's activations take about 1.5 GB."""
_LEARNING_RATE = 2e-4
_TRIAL_SIZES = (96, 64), (64, 128)
_MIN_DRAFT_SIZE = 512
"""A JPEG with a side of less than twice this size is quick to decode in full, and so keeps a pipeline's pixels."""


class _Images(Dataset[dict[str, Any]]):
    """A dataset of images with class ids. It loads each image and applies the model's image processor."""

    def __init__(self, samples: list[tuple[ImageSource, int]], reader: PixelReader) -> None:
        self._samples = samples
        self._reader = reader

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> dict[str, Any]:
        image, label = self._samples[index]
        return {"pixel_values": self._reader(image), "labels": label}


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
    reader = PixelReader(processor, data.examples.decoding._replace(draft_size=_draft_size(processor, height, width)))

    def samples_of(examples: Examples) -> list[tuple[ImageSource, int]]:
        assert examples.labels is not None
        images = examples.images or [Path(name) for name in examples.texts]
        return [(image, config.label2id[label]) for image, label in zip(images, examples.labels, strict=True)]

    samples = samples_of(data.examples)
    validation, samples = (samples_of(data.validation), samples) if data.validation else held_out_from(samples)
    model = load_model("AutoModelForImageClassification", source, seed, config=config, ignore_mismatched_sizes=True)
    size, training = min(batch_size or _BATCH_SIZE, len(samples)), _Images(samples, reader)
    return PretrainedJob(
        model,
        adamw(model, settings, default_rate=_LEARNING_RATE),
        classification_loss,
        DataLoader(training, size, sampler=DistributedSampler(training, num_ranks(), own_rank(), seed=seed)),
        validation=DataLoader(_Images(validation, reader), size) if validation else None,
        metric=accuracy,
        clip_grad_norm=1.0,
        seed=seed,
        name=Path(source).name or source,
        image_processor=processor,
        pixel_reader=reader,
        reading=ReadingRecord.of(data, settings),
        summary=data.summary(),
        tokenized=[f"The model's image processor gives each image {width} × {height} pixels."],
    )


def _draft_size(processor: Any, height: int, width: int) -> int | None:
    """Return the size down to which a JPEG may be decoded. Twice the model's size leaves room to crop and to filter."""
    if getattr(processor, "do_resize", None) is False:  # A crop alone would show another part of a smaller image.
        return None
    return max(_MIN_DRAFT_SIZE, 2 * height, 2 * width)


def _common_shape(source: str, processor: Any) -> tuple[int, ...]:
    from PIL import Image

    shapes = {tuple(pixels_of(processor, Image.new("RGB", size)).shape) for size in _TRIAL_SIZES}
    if len(shapes) > 1:
        raise ValueError(
            f"The image processor of {source} leaves images in different sizes, which cannot be stacked: give another "
            "model, or resize them in a job file."
        )
    return shapes.pop()
