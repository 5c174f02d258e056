"""A job that fine-tunes a Hugging Face model on texts: classification, regression or causal language modelling."""

from __future__ import annotations

import contextlib
import copy
import functools
import math
import random
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.jobs.batches import num_ranks, own_rank
from wavelet.jobs.data.rows import parse_condition
from wavelet.jobs.datafile import Examples, read_examples
from wavelet.jobs.job import Evaluation, Job, evaluate, set_seeds
from wavelet.jobs.summary import summarize
from wavelet.jobs.tokens import IGNORED, collate, describe, tokenize

_MAX_LENGTH = 512
_MAX_HELD_OUT = 1000


class ModelUnavailable(ValueError):
    """The model is neither a folder nor cached, and cannot be downloaded."""


@dataclass(frozen=True)
class FineTuning:
    """The data and settings of a fine-tuning job. Most fields are command-line options of the same name.

    Args:
        data: the training data, as a file, a folder or a pattern; for a benchmark job, the folder that holds it.
        validation: data like `data`; by default a tenth of `data`, at most 1000 examples, is held out.
        task: ``"classification"``, ``"regression"`` or ``"lm"``; by default the columns decide.
        lora: the rank of LoRA adapters; by default all weights train.
        learning_rate: of AdamW; by default 5e-5, or 2e-4 with LoRA.
        max_length: tokens at which texts are truncated; by default the model's limit, at most 512.
        pair_column: the second text of a pair, or a text that is appended to the prompt.
        answer_column: the text to generate, which is all that the loss covers.
        reasoning_column: the column or message field to train on before each answer, between ``<think>`` tags.
        ignore_column: the columns and message fields to treat as if they were not there.
        drop_rows: conditions of the form ``COLUMN=VALUE``. A row that meets one is left out.
        more_data: further sources after `data`, as a repeated ``--data`` gives them.
        more_validation: further sources after `validation`.
    """

    data: str | None = None
    validation: str | None = None
    task: str | None = None
    text_column: str | None = None
    label_column: str | None = None
    lora: int | None = None
    learning_rate: float | None = None
    max_length: int | None = None
    pair_column: str | None = None
    answer_column: str | None = None
    reasoning_column: str | None = None
    ignore_column: Sequence[str] | None = None
    drop_rows: Sequence[str] | None = None
    more_data: Sequence[str] | None = None
    more_validation: Sequence[str] | None = None

    def __post_init__(self) -> None:
        if self.task not in (None, "classification", "regression", "lm"):
            raise ValueError(f"--task {self.task} is not known: give classification, regression or lm.")
        if self.task == "lm" and self.label_column:
            raise ValueError("--task lm uses no labels: leave out --label-column.")
        if self.answer_column and (self.label_column or self.task not in (None, "lm")):
            other = "--label-column" if self.label_column else f"--task {self.task}"
            raise ValueError(f"--answer-column trains a language model, and {other} does not: leave out one of them.")
        if self.learning_rate is not None and not 0 < self.learning_rate < math.inf:
            raise ValueError(f"--learning-rate {self.learning_rate} is not possible: give a finite number above 0.")
        for name in ("ignore_column", "drop_rows", "more_data", "more_validation"):
            if isinstance(value := getattr(self, name), str):
                raise ValueError(f"{name} takes a list: give [{value!r}].")
        for condition in self.drop_rows or ():
            parse_condition(condition)

    def read(self, path: str | Path, like: Examples | None = None) -> Examples:
        """Read the training data at `path` and in `more_data`; with `like`, validation data for its task instead."""
        more = self.more_validation if like else self.more_data
        return read_examples(
            _paths(path, more),
            task=self.task,
            text_column=self.text_column,
            pair_column=self.pair_column,
            label_column=self.label_column,
            answer_column=self.answer_column,
            reasoning_column=self.reasoning_column,
            ignore_columns=self.ignore_column or (),
            drop_rows=self.drop_rows or (),
            held_out=_paths(self.validation, self.more_validation) if self.validation and not like else (),
            like=like,
        )


def _paths(first: str | Path, more: Sequence[str] | None) -> list[Path]:
    return [Path(path).expanduser() for path in (first, *(more or ()))]


@dataclass(frozen=True, eq=False, kw_only=True)
class PretrainedJob(Job):
    """A job whose model can be saved in the format of transformers. Image models have no `tokenizer`.

    Keyword Args:
        summary: lines that say what was read, for the user to check before training.
        has_answers: whether the loss covers only answers.
    """

    tokenizer: Any = None
    summary: Sequence[str] = ()
    has_answers: bool = False

    def evaluate(self) -> Evaluation:
        """Return the validation loss and accuracy. With answers, the loss is the mean over all their tokens."""
        if not self.has_answers or self.validation is None:
            return super().evaluate()
        return evaluate(self.model, self.loss, self.validation, metric=None, autocast=self.autocast, weigh=_num_targets)

    def save_pretrained(self, folder: Path) -> None:
        """Write the model and its tokenizer. LoRA adapters are merged, so that loading needs no PEFT."""
        model: Any = self.model
        with _quiet_transformers():
            if hasattr(model, "merge_and_unload"):
                model = copy.deepcopy(model).merge_and_unload()
            model.save_pretrained(folder)
            if self.tokenizer is not None:
                self.tokenizer.save_pretrained(folder)


def text_job(
    source: str, examples: Examples, settings: FineTuning, *, seed: int = 0, batch_size: int | None = None
) -> PretrainedJob:
    """Fine-tune the model `source` on shuffled batches that are padded to their longest text.

    Raises:
        ValueError: the model cannot be loaded, or does not suit the examples.
        ImportError: transformers or PEFT is not installed.
    """
    classes = examples.classes
    if len(classes) == 1:
        raise ValueError(f"Every example has the label {classes[0]!r}: classification needs at least two classes.")
    held_out = settings.read(settings.validation, like=examples) if settings.validation else None
    has_head = examples.task != "lm"
    config = _configuration(source, examples.task, classes)
    tokenizer = _tokenizer(source, config, settings.max_length)
    samples = tokenize(examples, tokenizer, config.label2id)
    limit, first = tokenizer.model_max_length, samples[0]
    num_cut = sum(len(sample.tokens) == limit for sample in samples)
    if num_cut and settings.max_length is None:
        warn(f"{num_cut} of {len(samples)} texts are cut off at {limit} tokens (--max-length).", DataWarning)
    if held_out:
        validation = tokenize(held_out, tokenizer, config.label2id)
    else:
        random.Random(0).shuffle(samples)  # every seed holds out the same examples
        count = min(len(samples) // 10, _MAX_HELD_OUT)
        validation, samples = samples[:count], samples[count:]
    validation.sort(key=lambda sample: len(sample.tokens))

    kind = "AutoModelForSequenceClassification" if has_head else "AutoModelForCausalLM"
    model = load_model(kind, source, seed, config=config, ignore_mismatched_sizes=has_head)
    if settings.lora:
        model = with_lora(model, settings.lora, "SEQ_CLS" if has_head else "CAUSAL_LM")
    size = min(batch_size or (32 if has_head else 8), len(samples))
    loader: Any = functools.partial(
        DataLoader, batch_size=size, collate_fn=functools.partial(collate, pad=tokenizer.pad_token_id)
    )
    dataset: Any = samples
    return PretrainedJob(
        model,
        adamw(model, settings),
        classification_loss if has_head else _next_token_loss,
        loader(dataset, sampler=DistributedSampler(dataset, num_ranks(), own_rank(), seed=seed)),
        validation=loader(validation) if validation else None,
        metric=_accuracy if classes else None,
        clip_grad_norm=1.0,
        seed=seed,
        name=Path(source).name or source,
        tokenizer=tokenizer,
        summary=summarize(
            examples, len(samples), len(validation), num_cut, describe(first, tokenizer, config.id2label)
        ),
        has_answers=bool(examples.chats),
    )


def load_model(kind: str, source: str, seed: int, **options: Any) -> nn.Module:
    """Load a model with the auto class `kind`, in float32 and training mode. `seed` initializes a new head."""
    set_seeds(seed)
    model: nn.Module = _from_pretrained(kind, source, dtype=torch.float32, **options)
    for parameter in model.parameters():
        # Weights that stay mapped from their file would count as resident memory only once they are touched.
        parameter.data = parameter.data.clone()
    return model.train()


def load_tokenizer(source: str, max_length: int | None) -> Any:
    """Load a model's tokenizer, which pads on the right and truncates at `max_length` or the model's limit."""
    return _tokenizer(source, _from_pretrained("AutoConfig", source), max_length)


def adamw(model: nn.Module, settings: FineTuning) -> torch.optim.Optimizer:
    """AdamW over the trainable parameters, with the choice of kernel left to torch."""
    rate = settings.learning_rate or (2e-4 if settings.lora else 5e-5)
    return torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], lr=rate)


def classification_loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
    """The loss that the model computes itself."""
    return model(**batch).loss


def _next_token_loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
    return model(**batch, use_cache=False).loss


def _accuracy(model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
    return torch.eq(model(**batch).logits.argmax(-1), batch["labels"]).float().mean()


def _num_targets(batch: dict[str, Tensor]) -> int:
    return int((batch["labels"][:, 1:] != IGNORED).sum())


def _configuration(source: str, task: str, classes: Sequence[str]) -> Any:
    config = _from_pretrained("AutoConfig", source)
    if task == "regression":
        config.id2label, config.label2id, config.problem_type = {0: "score"}, {"score": 0}, "regression"
        return config
    if classes:
        if set(classes) != set(config.id2label.values()):  # a head trained on these classes keeps its order
            config.id2label = dict(enumerate(classes))
        config.label2id = {label: index for index, label in config.id2label.items()}
        config.problem_type = "single_label_classification"
        return config
    # An encoder loads as a causal model too, but it sees the token that it has to predict.
    masked = type(config) in _require("transformers").MODEL_FOR_MASKED_LM_MAPPING
    if config.is_encoder_decoder or (masked and not getattr(config, "is_decoder", False)):
        raise ValueError(f"{source} is not a causal language model: give data with labels, or a model such as GPT-2.")
    return config


def _tokenizer(source: str, config: Any, max_length: int | None) -> Any:
    """Load the tokenizer, and make it agree with `config` on padding and length."""
    tokenizer = _from_pretrained("AutoTokenizer", source, padding_side="right")
    if len(tokenizer) <= len(tokenizer.all_special_tokens):
        raise ValueError(f"{source} has no tokenizer: save one there with tokenizer.save_pretrained.")
    if tokenizer.pad_token is None:
        if tokenizer.eos_token is None:
            raise ValueError(f"The tokenizer of {source} cannot pad: set its pad_token and save it again.")
        tokenizer.pad_token = tokenizer.eos_token
    if config.problem_type:  # a decoder classifies by the last token that is not padding
        config.pad_token_id = tokenizer.pad_token_id
    positions = getattr(config, "max_position_embeddings", None) or -1
    limit = min(tokenizer.model_max_length, positions if positions > 0 else math.inf)
    if max_length and max_length > limit:
        raise ValueError(f"--max-length {max_length} is more than {source} takes: give at most {limit}.")
    tokenizer.model_max_length = max_length or min(limit, _MAX_LENGTH)
    return tokenizer


def with_lora(model: Any, rank: int, task: str) -> Any:
    """Add LoRA adapters for one of PEFT's task types."""
    peft = _require("peft")
    targets = peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(model.config.model_type, "all-linear")
    config = peft.LoraConfig(r=rank, task_type=task, target_modules=targets, lora_dropout=0.05)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT corrects this setting itself for GPT-2
        return peft.get_peft_model(model, config).train()


def _from_pretrained(kind: str, source: str, **options: Any) -> Any:
    with _quiet_transformers() as transformers:
        try:
            return getattr(transformers, kind).from_pretrained(source, trust_remote_code=False, **options)
        except (OSError, ValueError) as error:
            cause = str(error).strip().partition("\n")[0]
            raise ModelUnavailable(f"The model {source} cannot be loaded: {cause}") from error


@contextlib.contextmanager
def _quiet_transformers() -> Iterator[Any]:
    """Hide the progress bars of transformers, and its report that a new head is untrained."""
    transformers = _require("transformers")
    logging = transformers.logging
    verbosity, bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield transformers
    finally:
        logging.set_verbosity(verbosity)
        if bars:
            logging.enable_progress_bar()


def _require(package: str) -> Any:
    try:
        return import_module(package)
    except ImportError as error:
        raise ImportError(f"This job needs {package} ({error}): pip install 'wavelet-train[pretrained]'") from error
