"""A job that fine-tunes a Hugging Face model on texts: classification, regression or causal language modelling."""

import copy
import functools
import json
import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

from wavelet._utils.phases import Phase, in_phase
from wavelet._utils.text.terminal import printable
from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.jobs.batches import num_ranks, own_rank
from wavelet.jobs.data.examples import Examples
from wavelet.jobs.data.kinds import are_classes
from wavelet.jobs.data.values import spread
from wavelet.jobs.hub import from_pretrained, quiet_transformers, require
from wavelet.jobs.job import Evaluation, Job, Loss, evaluate, set_seeds
from wavelet.jobs.learning_rate import DefaultRates
from wavelet.jobs.lora import with_lora
from wavelet.jobs.pixels import PixelReader
from wavelet.jobs.reading_record import ReadingRecord
from wavelet.jobs.settings import FineTuning, TrainingData
from wavelet.jobs.summary import part_lines
from wavelet.jobs.target_scale import TargetScale, has_head_beside_backbone, prepare_head, warn_of_large_mean
from wavelet.jobs.tokens import (
    IGNORED,
    Sample,
    about_cut_texts,
    about_unknown_tokens,
    collate,
    count_tokens,
    describe,
    tokenize,
)

_MAX_LENGTH = 512
_NUM_SAMPLES_TO_FIT_HEAD = 32
"""Enough for the mean and the spread of a regression's predictions, in less memory than a training batch."""
_RGB = 3
_WEIGHT_DECAY = 0.01
_RATE, _HEAD_RATE = 5e-5, 2e-3
"""The learning rates of a text model and of its new head. A head of two layers fails at five times that rate."""
CLASSES_FILE = "classes.json"
"""The file that lists a classifier's classes beside a saved adapter, which lacks the model's configuration."""


@dataclass(frozen=True, eq=False, kw_only=True)
class PretrainedJob(Job):
    """A job whose model can be saved in the format of transformers. Image models have no `tokenizer`.

    Keyword Args:
        image_processor: The Hugging Face image processor of an image model.
        token_limit: The model's maximum sequence length. A saved tokenizer gets this limit, not the run's own.
        summary: Lines that describe the data, for the user to check before training.
        tokenized: Lines that describe the data after tokenization or image processing.
        has_answers: Whether the loss covers only answers.
        has_pairs: Whether the model reads pairs of texts.
        has_unreadable_texts: Whether a large share of the training texts' tokens is unknown to the tokenizer.
        frozen_at_random: The names of the frozen, randomly initialized parameters, which a saved adapter would lack.
        pixel_reader: What turns the images of the loaders into tensors.
        reading: How the data was read. It is saved with the model's order of classes and the decoding in use.
        default_rates: The learning rates for ``wavelet train`` without ``--lr``, or None to keep the optimizer's.
        target_scale: How the targets of a regression are standardized, or None if they are not. The model and the loss
            then have that scale, while `evaluate` and a saved model have the user's units.
    """

    tokenizer: Any = None
    image_processor: Any = None
    token_limit: int | None = None
    summary: Sequence[str] = ()
    tokenized: Sequence[str] = ()
    has_answers: bool = False
    has_pairs: bool = False
    has_unreadable_texts: bool = False
    frozen_at_random: Sequence[str] = ()
    pixel_reader: PixelReader | None = None
    reading: ReadingRecord | None = None
    default_rates: DefaultRates | None = None
    target_scale: TargetScale | None = None

    @property
    def task(self) -> str | None:
        """The value of ``--task`` that the job's data is for, or None if that is not known."""
        if self.reading is not None:
            return self.reading.task
        return "lm" if self.has_answers else None

    @property
    def loss_unit(self) -> float:
        """The factor that converts the value of `loss` to the user's units."""
        return 1.0 if self.target_scale is None else self.target_scale.unit**2

    @property
    def classes(self) -> list[str]:
        """The class names in the order of their ids, or an empty list if the model is not a classifier."""
        model: Any = self.model
        if self.metric is None or model.config.problem_type != "single_label_classification":
            return []
        return [name for _, name in sorted(model.config.id2label.items())]

    def evaluate(self) -> Evaluation:
        """Return the validation loss and accuracy. A language model's loss is the mean over all predicted tokens."""
        if self.task == "lm" and self.validation is not None:
            return evaluate_tokens(self.model, self.loss, self.validation, self.autocast)
        loss, accuracy = super().evaluate()
        return Evaluation(self.loss_unit * loss, accuracy)

    def save_pretrained(self, folder: Path) -> None:
        """Write the model and its tokenizer. LoRA adapters are merged, so that loading needs no PEFT."""
        model: Any = self.model
        with quiet_transformers(), self._in_users_units():
            if hasattr(model, "merge_and_unload"):
                model = copy.deepcopy(model).merge_and_unload()
            model.save_pretrained(folder)
            self._save_processor(folder)
        self._save_reading(folder)

    def save_adapter(self, folder: Path) -> None:
        """Write the LoRA adapters, a new head and the tokenizer, without the pretrained weights."""
        model: Any = self.model
        with quiet_transformers(), self._in_users_units():
            model.save_pretrained(folder, save_embedding_layers=False)  # to decide that, PEFT would ask the hub
            self._save_processor(folder)
        self._save_reading(folder)
        if model.config.problem_type:
            classes = [name for _, name in sorted(model.config.id2label.items())]
            (folder / CLASSES_FILE).write_text(json.dumps(classes, indent=1) + "\n", encoding="utf-8")

    def _in_users_units(self) -> AbstractContextManager[None]:
        return nullcontext() if self.target_scale is None else self.target_scale.folded_into(self.model)

    def _save_reading(self, folder: Path) -> None:
        if self.reading is not None:
            decoding = self.pixel_reader.decoding if self.pixel_reader else None
            replace(self.reading, classes=self.classes, decoding=decoding, batch_size=self.samples_per_batch).save(
                folder
            )

    def _save_processor(self, folder: Path) -> None:
        if self.image_processor is not None:
            self.image_processor.save_pretrained(folder)
        if self.tokenizer is not None:
            tokenizer = copy.deepcopy(self.tokenizer)
            tokenizer.model_max_length = self.token_limit or tokenizer.model_max_length
            if tokenizer.is_fast:  # a fast tokenizer remembers the truncation length of its last call
                tokenizer.backend_tokenizer.no_truncation()
            tokenizer.save_pretrained(folder)


def text_job(
    source: str,
    examples: Examples | TrainingData,
    settings: FineTuning,
    *,
    seed: int = 0,
    batch_size: int | None = None,
) -> PretrainedJob:
    """Fine-tune the model `source` on shuffled batches that are padded to their longest text.

    Args:
        source: The model's name on the Hugging Face Hub, or its folder.
        examples: The training examples, whose task selects the model's head. `TrainingData` includes any validation
            examples, which are otherwise read here.
        settings: The fine-tuning options, such as the learning rate, the maximum length and those of LoRA.

    Raises:
        ValueError: The model cannot be loaded, or does not suit the examples.
        ImportError: transformers or PEFT is not installed.
    """
    data = examples if isinstance(examples, TrainingData) else settings.with_validation(examples)
    examples = data.examples
    has_head = examples.task != "lm"
    with in_phase(Phase.TOKENIZING):
        config = configuration(source, examples, settings)
        tokenizer, token_limit = tokenizer_for(source, config, settings.max_length)
        usable = tokenize(examples, tokenizer, config.label2id)
        validation, samples = ([usable[index] for index in indexes] for indexes in data.split(usable))
        if data.validation:
            validation = list(tokenize(data.validation, tokenizer, config.label2id).values())
    if not samples:
        raise ValueError("Only held-out examples have an answer within the maximum length: raise --max-length.")
    tokenized = _about_tokens(
        list(usable.values()),
        validation if data.validation else [],
        tokenizer,
        is_length_chosen=settings.max_length is not None,
    )
    unreadable = about_unknown_tokens(count_tokens(usable.values()), tokenizer)
    if sentence := unreadable or about_unknown_tokens(count_tokens(validation), tokenizer, "validation texts"):
        warn(sentence, DataWarning)
    validation.sort(key=lambda sample: len(sample.tokens))

    kind = "AutoModelForSequenceClassification" if has_head else "AutoModelForCausalLM"
    model, new_weights = load_with_new_weights(kind, source, seed, config=config, ignore_mismatched_sizes=has_head)
    size = min(batch_size or default_batch_size(examples.task, takes_images=False), len(samples))
    target_scale = None
    if (
        examples.scores
        and data.rules.scales_targets
        and (data.rules.scales_inner_heads or has_head_beside_backbone(model))
    ):
        targets = [cast("float", sample.target) for sample in samples]
        warn_of_large_mean(targets, model)
        target_scale = TargetScale.of(targets, model)
        samples, validation = _standardized(samples, target_scale), _standardized(validation, target_scale)
        first_batch = collate(samples[:_NUM_SAMPLES_TO_FIT_HEAD], tokenizer.pad_token_id)
        prepare_head(model, target_scale, first_batch, new_weights)
    if settings.lora:
        adapters: Any = {
            "dropout": settings.lora_dropout,
            "alpha": settings.lora_alpha,
            "targets": settings.lora_target,
        }
        model = with_lora(model, settings.lora, "SEQ_CLS" if has_head else "CAUSAL_LM", **adapters)
    loader: Any = functools.partial(
        DataLoader, batch_size=size, collate_fn=functools.partial(collate, pad=tokenizer.pad_token_id)
    )
    dataset: Any = samples
    return PretrainedJob(
        model,
        adamw(model, settings),
        classification_loss if has_head else next_token_loss,
        loader(dataset, sampler=DistributedSampler(dataset, num_ranks(), own_rank(), seed=seed)),
        validation=loader(validation) if validation else None,
        metric=accuracy if examples.labels else None,
        clip_grad_norm=1.0,
        seed=seed,
        name=Path(source).name or source,
        tokenizer=tokenizer,
        token_limit=token_limit,
        summary=data.summary(),
        tokenized=tokenized,
        has_answers=bool(examples.chats),
        has_pairs=bool(examples.pairs),
        has_unreadable_texts=unreadable is not None,
        frozen_at_random=_frozen_among(new_weights, model),
        reading=ReadingRecord.of(data, settings, int(tokenizer.model_max_length)),
        default_rates=DefaultRates(_RATE, _HEAD_RATE, new_weights) if examples.labels and not settings.lora else None,
        target_scale=target_scale,
    )


def _standardized(samples: Sequence[Sample], scale: TargetScale) -> list[Sample]:
    return [sample._replace(target=scale.standardized(cast("float", sample.target))) for sample in samples]


def _about_tokens(
    samples: Sequence[Sample], validation: Sequence[Sample], tokenizer: Any, *, is_length_chosen: bool
) -> list[str]:
    lines = ["The first example, as the model sees it:", *part_lines(describe(samples[0], tokenizer))]
    for part, texts in ((samples, "texts"), (validation, "validation texts")):
        sentence = about_cut_texts([len(sample.tokens) for sample in part], tokenizer, texts)
        if sentence and is_length_chosen:
            lines.append(sentence)
        elif sentence:
            warn(sentence, DataWarning)
    return lines


def _frozen_among(names: Collection[str], model: nn.Module) -> list[str]:
    """Return the parameter `names` that PEFT has frozen. PEFT prefixes names, and trains a head as a renamed copy."""
    parameters = {name.replace(".base_layer", ""): parameter for name, parameter in model.named_parameters()}
    wrapped = {name: parameters.get(f"base_model.model.{name}") for name in sorted(names)}
    return [name for name, parameter in wrapped.items() if parameter is not None and not parameter.requires_grad]


def load_model(kind: str, source: str, seed: int, **options: Any) -> nn.Module:
    """Load a model with the auto class `kind`, in float32 and training mode. `seed` initializes a new head."""
    return load_with_new_weights(kind, source, seed, **options)[0]


@in_phase(Phase.LOADING)
def load_with_new_weights(kind: str, source: str, seed: int, **options: Any) -> tuple[nn.Module, Collection[str]]:
    """Return the model as `load_model` does, and the names of the weights that are randomly initialized."""
    set_seeds(seed)
    model, report = from_pretrained(kind, source, dtype=torch.float32, output_loading_info=True, **options)
    for parameter in model.parameters():
        # Weights that stay mapped from their file would count as resident memory only once they are touched.
        parameter.data = parameter.data.clone()
    # Transformers 5 lists each mismatched name together with its two shapes.
    mismatched = (key if isinstance(key, str) else key[0] for key in report["mismatched_keys"])
    return model.train(), {*report["missing_keys"], *mismatched}


def load_tokenizer(source: str, max_length: int | None) -> Any:
    """Load a model's tokenizer, which pads on the right and truncates at `max_length` or the model's limit."""
    return tokenizer_for(source, from_pretrained("AutoConfig", source), max_length)[0]


def default_batch_size(task: str, *, takes_images: bool) -> int:
    """Return the batch size for a task. With 16 images, ResNet-50's activations take about 1.5 GB."""
    if takes_images:
        return 16
    return 8 if task == "lm" else 32


def adamw(model: nn.Module, settings: FineTuning, *, default_rate: float = _RATE) -> torch.optim.Optimizer:
    """AdamW over the trainable parameters, with the choice of kernel left to torch."""
    rate = settings.learning_rate or (2e-4 if settings.lora else default_rate)
    decay = _WEIGHT_DECAY if settings.weight_decay is None else settings.weight_decay
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return torch.optim.AdamW(trained, lr=rate, weight_decay=decay)


def classification_loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
    """The loss that the model computes itself."""
    return model(**batch).loss


def next_token_loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
    """The loss of a causal language model."""
    return model(**batch, use_cache=False).loss


def accuracy(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    """The share of a batch that a classifier gets right."""
    return torch.eq(model(**batch).logits.argmax(-1), batch["labels"]).float().mean()


def evaluate_tokens(
    model: nn.Module, loss: Loss, batches: Iterable[Any], autocast: torch.dtype | None = None
) -> Evaluation:
    """Return a language model's mean loss over all predicted tokens, which does not depend on the batches."""
    with_targets = filter(num_targets, batches)  # the mean of no tokens is NaN
    return evaluate(model, loss, with_targets, metric=None, autocast=autocast, weigh=num_targets)


def num_targets(batch: dict[str, Tensor]) -> int:
    """Return the number of tokens that a language model has to predict in a batch."""
    return int((batch["labels"][:, 1:] != IGNORED).sum())


def configuration(source: str, examples: Examples, settings: FineTuning) -> Any:
    """Load a model's configuration, and give it the head for the examples' task.

    Raises:
        ValueError: The configuration cannot be loaded, or does not suit the task or the settings.
        ImportError: transformers is not installed.
    """
    for name in ("dropout", "alpha", "target"):
        if getattr(settings, f"lora_{name}") is not None and not settings.lora:
            raise ValueError(f"--lora-{name} is for LoRA adapters: give their rank too, as in --lora 8.")
    if Path(source, "adapter_config.json").is_file() and not Path(source, "config.json").exists():
        raise ValueError(
            f"{source} holds only LoRA adapters, from which no run can start. Go on from a model that was saved "
            "without --adapter-only, or give the first run --save FOLDER and resume it with more --epochs."
        )
    config = from_pretrained("AutoConfig", source)
    _check_task(source, config, examples)
    if examples.task == "regression":
        config.id2label, config.label2id, config.problem_type = {0: "score"}, {"score": 0}, "regression"
    elif classes := examples.classes:
        if set(classes) != set(config.id2label.values()):  # a head trained on these classes keeps its order
            config.id2label = dict(enumerate(classes))
            for name in ("label_names", "label_descriptions"):  # a timm model would be saved with its earlier classes
                vars(config).pop(name, None)
        config.label2id = {label: index for index, label in config.id2label.items()}
        config.problem_type = "single_label_classification"
    if (settings.max_length or 0) > _num_positions(config):
        tokenizer_for(source, config, settings.max_length)  # raises, and reports the tokenizer's limit if that is lower
    return config


def _check_task(source: str, config: Any, examples: Examples) -> None:
    transformers = require("transformers")
    classifies_images = type(config) in transformers.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING
    if examples.are_images:
        if not classifies_images:
            raise ValueError(
                f"The data has images, and {source} does not classify images: give a model such as microsoft/resnet-50."
            )
        if getattr(config, "num_channels", _RGB) != _RGB:
            raise ValueError(f"{source} does not classify images in colour: give a model such as microsoft/resnet-50.")
        return
    if classifies_images and type(config) not in transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
        raise ValueError(
            f"{source} classifies images, and the data is for {examples.form}: give a folder of images for each "
            "class, or a table of their file names and labels with --image."
        )
    if examples.task != "lm":
        if type(config) not in transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
            raise ValueError(f"{source} has no head for the {examples.form}: give a model such as BERT.")
        return
    # An encoder loads as a causal model too, but it sees the token that it has to predict.
    is_encoder = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)
    if is_encoder or config.is_encoder_decoder or type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        columns, remedy = examples.columns, "data with labels"
        if columns.answer and are_classes([chat[-1].content for chat in spread(examples.chats or [])]):
            remedy = f"`{printable(columns._replace(label=columns.answer, answer=None).templates())}` to classify"
        raise ValueError(f"{source} is not a causal language model: give {remedy}, or a model such as GPT-2.")


def _num_positions(config: Any) -> float:
    positions = getattr(config, "max_position_embeddings", None) or -1
    return positions if positions > 0 else math.inf


def tokenizer_for(source: str, config: Any, max_length: int | None) -> tuple[Any, int]:
    """Load the tokenizer, and make it agree with `config` on padding and length. Also return the model's limit."""
    tokenizer = from_pretrained("AutoTokenizer", source, padding_side="right")
    if len(tokenizer) <= len(tokenizer.all_special_tokens):
        raise ValueError(f"{source} has no tokenizer: save one there with tokenizer.save_pretrained.")
    if tokenizer.pad_token is None:
        if tokenizer.eos_token is None:
            raise ValueError(f"The tokenizer of {source} cannot pad: set its pad_token and save it again.")
        tokenizer.pad_token = tokenizer.eos_token
    if config.problem_type:  # a decoder classifies by the last token that is not padding
        config.pad_token_id = tokenizer.pad_token_id
    limit = min(tokenizer.model_max_length, _num_positions(config))
    if max_length and max_length > limit:
        raise ValueError(f"--max-length {max_length} is more than {source} takes: give at most {limit}.")
    tokenizer.model_max_length = max_length or min(limit, _MAX_LENGTH)
    return tokenizer, int(limit)
