"""A job that fine-tunes a Hugging Face model to classify images, which are read from disk batch by batch."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from wavelet.jobs.batches import num_ranks, own_rank
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.data.image_files import ImageSource
from wavelet.jobs.image_size import common_shape, fitted_to, load_processor, trains_on_one_image
from wavelet.jobs.learning_rate import DefaultRates
from wavelet.jobs.pixels import PixelReader
from wavelet.jobs.pretrained import (
    PretrainedJob,
    accuracy,
    adamw,
    classification_loss,
    configuration,
    default_batch_size,
    load_with_new_weights,
)
from wavelet.jobs.reading_record import ReadingRecord
from wavelet.jobs.settings import FineTuning, TrainingData

_HIGH_RATE, _DINOV2_RATE, _CAUTIOUS_RATE = 1e-4, 2e-6, 1e-5
"""The learning rates of pretrained weights. ResNets and ViT gain from a rate at which DINOv2 forgets what it knows.
Other models are not measured, and get a rate between the two."""
_HEAD_RATE = 1e-2
"""The learning rate of a new head. In a short run, it learns too little at the pretrained weights' rate."""
_ONE_RATE = 2e-4
"""The learning rate of all weights until the job's ``default_rates`` are applied."""
_MIN_DRAFT_SIZE = 512
"""A JPEG with a side of less than twice this size is quick to decode in full, and so keeps a pipeline's pixels."""


class LabelledImages(Dataset[dict[str, Any]]):
    """A dataset of images with class ids. It loads each image and applies the model's image processor."""

    def __init__(self, samples: list[tuple[ImageSource, int]], reader: PixelReader) -> None:
        self._samples = samples
        self._reader = reader

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> dict[str, Any]:
        image, label = self._samples[index]
        return {"pixel_values": self._reader(image), "labels": label}


def image_samples(examples: Examples, class_ids: Mapping[str, int]) -> list[tuple[ImageSource, int]]:
    """Pair each image with the id of its class."""
    assert examples.labels is not None
    images = examples.images or [Path(name) for name in examples.texts]
    return [(image, class_ids[label]) for image, label in zip(images, examples.labels, strict=True)]


def image_job(
    source: str, data: TrainingData, settings: FineTuning, *, seed: int = 0, batch_size: int | None = None
) -> PretrainedJob:
    """Fine-tune the model `source` on shuffled batches, without augmentation.

    Args:
        source: The model's name on the Hugging Face Hub, or its folder.
        data: The labelled images. Without ``data.validation``, a part of the training images is held out.
        settings: The fine-tuning options, such as the image size and the learning rate.

    Raises:
        ValueError: The model cannot be loaded, or does not suit the images.
        ImportError: transformers is not installed.
    """
    config = configuration(source, data.examples, settings)
    processor = load_processor(source, config, settings.image_size)
    _, height, width = shape = common_shape(source, processor)
    reader = PixelReader(processor, data.examples.decoding._replace(draft_size=_draft_size(processor, height, width)))

    samples = image_samples(data.examples, config.label2id)
    validation, samples = ([samples[index] for index in indexes] for indexes in data.split())
    if data.validation:
        validation = image_samples(data.validation, config.label2id)
    kind = "AutoModelForImageClassification"
    model, head = load_with_new_weights(kind, source, seed, config=config, ignore_mismatched_sizes=True)
    if settings.image_size:
        model = fitted_to(model, shape)
    size = min(batch_size or default_batch_size("classification", takes_images=True), len(samples))
    training = LabelledImages(samples, reader)
    sampler: DistributedSampler[int] = DistributedSampler(training, num_ranks(), own_rank(), seed=seed)
    notes = [f"The model's image processor gives each image {width} × {height} pixels."]
    num_full_batches, last_size = divmod(len(sampler), size)
    ends_with_one_image = num_full_batches > 0 and last_size == 1
    drops_last = ends_with_one_image and not trains_on_one_image(model, shape)
    if drops_last:
        notes.append("Each epoch leaves out one random image, since BatchNorm cannot train on a last batch of one.")
    return PretrainedJob(
        model,
        adamw(model, settings, default_rate=_ONE_RATE),
        classification_loss,
        DataLoader(training, size, sampler=sampler, drop_last=drops_last),
        validation=DataLoader(LabelledImages(validation, reader), size) if validation else None,
        metric=accuracy,
        clip_grad_norm=1.0,
        seed=seed,
        name=Path(source).name or source,
        image_processor=processor,
        pixel_reader=reader,
        reading=ReadingRecord.of(data, settings),
        default_rates=DefaultRates(_pretrained_rate(model, config), _HEAD_RATE, head),
        summary=data.summary(),
        tokenized=notes,
    )


def _pretrained_rate(model: nn.Module, config: Any) -> float:
    has_batch_norm = any(isinstance(module, nn.BatchNorm2d) for module in model.modules())
    # A self-supervised ViT, such as the first DINO, is published as a ViTModel.
    is_vit_classifier = config.architectures == ["ViTForImageClassification"]
    if has_batch_norm or is_vit_classifier:
        return _HIGH_RATE
    return _DINOV2_RATE if config.model_type.startswith("dinov2") else _CAUTIOUS_RATE


def _draft_size(processor: Any, height: int, width: int) -> int | None:
    """Return the size down to which a JPEG may be decoded. Twice the model's size leaves room to crop and to filter."""
    if getattr(processor, "do_resize", None) is False:  # A crop alone would show another part of a smaller image.
        return None
    return max(_MIN_DRAFT_SIZE, 2 * height, 2 * width)
