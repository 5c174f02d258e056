"""Loads a trained Hugging Face model, whole or as LoRA adapters, with the record of how its data was read."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import nn

from wavelet.jobs.data.image_files import FULL_DECODING
from wavelet.jobs.hub import from_pretrained, require
from wavelet.jobs.image_size import common_shape
from wavelet.jobs.pretrained import CLASSES_FILE, default_batch_size, load_with_new_weights, tokenizer_for
from wavelet.jobs.reading_record import ReadingRecord

_ADAPTER_FILE = "adapter_config.json"
_UNTRAINED = "fine-tune it with wavelet train first, and give the folder of its --output"


@dataclass(frozen=True)
class SavedModel:
    """A model in eval mode, with its tokenizer or image processor as ``processor``."""

    model: nn.Module
    processor: Any
    record: ReadingRecord

    @property
    def class_names(self) -> list[str]:
        """The model's own names of its classes. Unlike those of the record, two of them may be equal."""
        model: Any = self.model
        return _names_in(model.config) if self.record.classes else []

    @property
    def batch_size(self) -> int:
        """The batch size of the model's training, or else the default for its task."""
        record = self.record
        return record.batch_size or default_batch_size(record.task, takes_images=record.decoding is not None)


def inferred_record(source: str) -> ReadingRecord:
    """Return the task and the classes of a model that was saved without a `ReadingRecord`.

    Raises:
        ValueError: The model cannot be loaded, or has no head for a task of ``wavelet train``.
    """
    if adapter := _adapter_settings(source):
        if adapter.get("task_type") == "CAUSAL_LM":
            return ReadingRecord("lm")
        if not Path(source, CLASSES_FILE).is_file():
            raise ValueError(f"{source} holds adapters without their {CLASSES_FILE}: merge them into the model.")
        return _record_of_head(json.loads(Path(source, CLASSES_FILE).read_bytes()), takes_images=False)
    config = from_pretrained("AutoConfig", source)
    architecture = next(iter(config.architectures or ()), "")
    if architecture.endswith(("ForCausalLM", "LMHeadModel")):
        return ReadingRecord("lm")
    is_timm_classifier = config.model_type == "timm_wrapper" and config.num_labels > 0  # timm names no architecture
    takes_images = "ForImageClassification" in architecture or is_timm_classifier
    if not takes_images and not architecture.endswith("ForSequenceClassification"):
        raise ValueError(f"{source} has no head for classification, regression or generation: {_UNTRAINED}.")
    classes = _names_in(config)
    if len(classes) > 1 and config.problem_type in ("multi_label_classification", "regression"):
        raise ValueError(f"{source} predicts several labels for each input: use transformers' pipeline for it.")
    return _record_of_head(classes, takes_images=takes_images)


def load_saved(source: str, record: ReadingRecord, max_length: int | None, device: str) -> SavedModel:
    """Load the model that ``record`` describes. Without a ``max_length``, texts are truncated as in training.

    Args:
        source: The model's folder, or its name on the Hugging Face Hub.
        record: The task, the classes and the maximum length of the training. Its ``decoding`` is None unless the model
            takes images.

    Raises:
        ValueError: The model cannot be loaded, lacks some of its weights, or has other classes than the record.
        ImportError: transformers or PEFT is not installed.
    """
    adapter = _adapter_settings(source)
    base = adapter["base_model_name_or_path"] if adapter else source
    config = from_pretrained("AutoConfig", base)
    if record.task != "lm":
        names = _names_in(config) if record.classes and not adapter else record.classes or ["score"]
        if record.classes and record.classes not in (names, _told_apart(names)):
            raise ValueError(f"The classes of {source} have changed since its training: remove its wavelet_data.json.")
        config.id2label, config.label2id = dict(enumerate(names)), {name: index for index, name in enumerate(names)}
        config.problem_type = "single_label_classification" if record.classes else "regression"
    if record.decoding is None:
        kind = "AutoModelForCausalLM" if record.task == "lm" else "AutoModelForSequenceClassification"
        processor, _ = tokenizer_for(source, config, max_length or record.max_length)
    elif max_length is None:
        kind, processor = "AutoModelForImageClassification", from_pretrained("AutoImageProcessor", source)
        common_shape(source, processor)
    else:
        raise ValueError("--max-length is for texts, and the model takes images: leave it out.")
    model, new_weights = load_with_new_weights(kind, base, 0, config=config, ignore_mismatched_sizes=True)
    if adapter:
        model = require("peft").PeftModel.from_pretrained(model, source).merge_and_unload()
    elif new_weights:
        raise ValueError(f"{source} lacks the weight {min(new_weights)}: {_UNTRAINED}.")
    return SavedModel(model.to(device).eval(), processor, record)


def _record_of_head(classes: list[str], *, takes_images: bool) -> ReadingRecord:
    decoding = FULL_DECODING if takes_images else None
    if len(classes) == 1:
        return ReadingRecord("regression", decoding=decoding)
    return ReadingRecord("classification", _told_apart(classes), decoding)


def _names_in(config: Any) -> list[str]:
    return [name for _, name in sorted(config.id2label.items())]


def _told_apart(names: Sequence[str]) -> list[str]:
    """Add its number to each class whose name another class has too, such as the two cranes of ImageNet."""
    counts = Counter(names)
    return [name if counts[name] == 1 else f"{name} #{number}" for number, name in enumerate(names)]


def _adapter_settings(source: str) -> Mapping[str, Any]:
    """Return PEFT's configuration if the folder holds only adapters, and otherwise an empty mapping."""
    path = Path(source, _ADAPTER_FILE)
    settings: Mapping[str, Any] = json.loads(path.read_bytes()) if path.is_file() else {}
    return settings
