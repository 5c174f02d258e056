"""Validates the settings of a fine-tuning job, and reads the data that they name. It does not import torch."""

import hashlib
import json
import math
import warnings
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from wavelet._utils.phases import Phase, in_phase
from wavelet._utils.text.files import is_readable
from wavelet.jobs.data.choices import keeping_own_keys
from wavelet.jobs.data.examples import DataRequest, Examples
from wavelet.jobs.data.names import Columns, normalize
from wavelet.jobs.data.rows import parse_condition
from wavelet.jobs.data.sources import TRAINING_DATA, VALIDATION_DATA
from wavelet.jobs.data.templates import Template
from wavelet.jobs.data.wrapped import RowsIn
from wavelet.jobs.datafile import read_request
from wavelet.jobs.held_out import split_indexes
from wavelet.jobs.model_inputs import takes_only_images
from wavelet.jobs.summary import summarize

_ONLY_FOR_TEXTS = (
    *("text", "prompt", "text_column", "pair", "pair_column", "answer", "answer_column"),
    *("system", "reasoning_column", "paragraphs"),
)


class DataRules(NamedTuple):
    """How examples are prepared. A resumed run keeps its rules, and the defaults are those of the releases up to 0.7.0.

    Args:
        groups_copies: Whether the held-out part has all copies of an input or none.
        scales_targets: Whether a regression trains on standardized targets.
        scales_inner_heads: Whether it also does if the model keeps its head inside its backbone.
    """

    groups_copies: bool = False
    scales_targets: bool = False
    scales_inner_heads: bool = False


NEW_RUN_RULES = DataRules(groups_copies=True, scales_targets=True, scales_inner_heads=True)
"""The rules with which a run starts."""


@dataclass(frozen=True)
class TrainingData:
    """The examples of ``--data``, and those of ``--validation`` if it is given."""

    examples: Examples
    validation: Examples | None
    rules: DataRules = NEW_RUN_RULES

    def split(self, usable: Collection[int] | None = None) -> tuple[list[int], list[int]]:
        """Return the indexes of the held-out examples and of the training examples.

        ``usable`` holds the indexes of the examples that are not lost to truncation, by default all.
        """
        if self.validation:
            return [], sorted(range(len(self.examples.texts)) if usable is None else usable)
        return split_indexes(self.examples, usable, groups_copies=self.rules.groups_copies)

    def summary(self) -> list[str]:
        """Return the lines that say what was read."""
        held_out, training = self.split()
        return summarize(self.examples, len(training), len(self.validation.texts if self.validation else held_out))

    def fingerprint(self) -> str:
        """Return a hash of the training examples, which does not depend on the names of files or columns."""
        examples = self.examples
        digest = hashlib.sha256(ascii((examples.classes, self.validation is None)).encode())
        for part in (
            examples.checksums or examples.texts,
            examples.pairs,
            examples.labels,
            examples.scores,
            examples.chats,
        ):
            for item in part or ():
                digest.update(json.dumps(item).encode())
        return digest.hexdigest()


@dataclass(frozen=True)
class FineTuning:
    """The data and settings of a fine-tuning job. Most fields are command-line options of the same name.

    Args:
        data: The training data, as a file, a folder or a pattern. For a named job, such as ``minilm``, it is the
            folder that holds the job's data file.
        validation: The validation data, as a file, a folder or a pattern. By default a tenth of `data`, at most 1000
            examples, is held out.
        task: ``"classification"``, ``"regression"`` or ``"lm"``; by default the columns decide.
        text_column: The column with the text or the prompt.
        label_column: The column with the class or the score.
        lora: The rank of LoRA adapters; by default all weights train.
        learning_rate: AdamW's learning rate for all weights. If it is None, the job is built with 5e-5, or 2e-4 with
            LoRA or images. For a classifier without LoRA, ``wavelet train`` then replaces that rate by the job's
            ``default_rates``, which give the new head a higher rate than the pretrained weights.
        max_length: The number of tokens at which texts are truncated; by default the model's limit, at most 512.
        pair_column: The column with the second text of a pair, or with a text that is appended to the prompt.
        answer_column: The column with the text to generate, which is all that the loss covers.
        reasoning_column: The column or message field to train on before each answer, between ``<think>`` tags.
        ignore_column: The columns and message fields to treat as if they were not there.
        drop_rows: Conditions of the form ``COLUMN=VALUE``. A row that meets one is left out.
        more_data: Further sources of training data, from a repeated ``--data``.
        more_validation: Further sources of validation data, from a repeated ``--validation``.
        lora_dropout: The dropout before the LoRA adapters; by default 0.05.
        text: A template for the text, such as ``"{title}: {body}"``. With an answer, `prompt` is a synonym.
        pair: A template for the second text.
        label: A template for the class or the score.
        answer: A template for the text to generate.
        system: A template for the system prompt, which may be a constant text.
        rows_in: The key of the list of rows inside a JSON object, or several keys joined by dots.
        paragraphs: Whether blank lines divide plain text into examples.
        lora_alpha: LoRA's alpha, which scales the adapters' output by alpha / rank; by default 8.
        lora_target: The names of the modules that get adapters, or ``["all-linear"]``; by default PEFT chooses.
        weight_decay: AdamW's weight decay; by default 0.01.
        image: A template for the path of each image that a table lists, such as ``"train/{id}.jpg"``.
        image_size: The pixels on each side of the images that the model sees; by default its processor decides.
        encoding: The encoding of the text files that are not in UTF-8 and have no byte order mark.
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
    lora_dropout: float | None = None
    text: str | None = None
    prompt: str | None = None
    pair: str | None = None
    label: str | None = None
    answer: str | None = None
    system: str | None = None
    rows_in: str | None = None
    paragraphs: bool | None = None
    lora_alpha: float | None = None
    lora_target: Sequence[str] | None = None
    weight_decay: float | None = None
    image: str | None = None
    image_size: int | None = None
    encoding: str | None = None

    def __post_init__(self) -> None:
        if self.task not in (None, "classification", "regression", "lm"):
            raise ValueError(f"--task {self.task} is not known: give classification, regression or lm.")
        self._check_roles()
        self._templates()
        if self.learning_rate is not None and not 0 < self.learning_rate < math.inf:
            raise ValueError(f"--learning-rate {self.learning_rate} is not possible: give a finite number above 0.")
        if self.lora_dropout is not None and not 0 <= self.lora_dropout < 1:
            raise ValueError(f"--lora-dropout {self.lora_dropout} is not possible: give at least 0 and less than 1.")
        if self.lora_alpha is not None and not 0 < self.lora_alpha < math.inf:
            raise ValueError(f"--lora-alpha {self.lora_alpha} is not possible: give a finite number above 0.")
        if self.weight_decay is not None and not 0 <= self.weight_decay < math.inf:
            raise ValueError(f"--weight-decay {self.weight_decay} is not possible: give a finite number from 0.")
        for name in ("ignore_column", "drop_rows", "more_data", "more_validation", "lora_target"):
            if isinstance(value := getattr(self, name), str):
                raise ValueError(f"{name} takes a list: give [{value!r}].")
        for condition in self.drop_rows or ():
            parse_condition(condition)
        if self.encoding and not is_readable(self.encoding):
            examples = "windows-1252 (for Latin-1), windows-1251, gbk, big5, shift_jis, euc-kr or utf-16le"
            raise ValueError(f"--encoding {self.encoding} cannot be read: give a name of the web, such as {examples}.")

    @in_phase(Phase.READING)
    def read_data(self, model: str | None = None) -> TrainingData:
        """Read `data` and `validation`.

        Args:
            model: The name or folder of the model. If the model is known to take only images, the data is read as
                images. Otherwise the kind of data is inferred from the files and the options.
        """
        assert self.data is not None
        return self.with_validation(self.read(self.data, for_images=model is not None and takes_only_images(model)))

    def sources(self) -> list[Path]:
        """Return the paths of `data` and `more_data`, or raise a ValueError if there are none."""
        if self.data is None:
            raise ValueError("There is nothing to read: give --data PATH.")
        return _paths(self.data, self.more_data)

    def released_fingerprint(self) -> str | None:
        """Return the fingerprint that the releases up to 0.5.0 saved for this data, or None if they refused it."""
        # Those releases kept the letter that a multiple-choice option begins with, so the data is read that way.
        with keeping_own_keys(), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the first read has already warned
            try:
                return self.read_data().fingerprint()
            except ValueError:
                return None

    def with_validation(self, examples: Examples) -> TrainingData:
        """Read the validation data for these training examples, if any is named.

        Raises:
            ValueError: Nothing could be learned from the examples, or the validation data does not suit them.
        """
        if len(classes := examples.classes) == 1:
            raise ValueError(f"Every example has the label {classes[0]!r}: classification needs at least two classes.")
        for name in ("lora", "max_length") if examples.are_images else ():
            if option := self._given(name):
                raise ValueError(f"{option} is for texts, and the data are images: leave it out.")
        if self.image_size and not examples.are_images:
            raise ValueError("--image-size is for images, and the data are texts: leave it out.")
        return TrainingData(
            examples, self.read(self.validation, like=examples) if self.validation else examples.held_out
        )

    def read(self, path: str | Path, like: Examples | None = None, *, for_images: bool = False) -> Examples:
        """Read the training data at `path` and in `more_data`.

        If `like` gives the training examples, read matching validation data at `path` and in `more_validation` instead.
        """
        sources = _paths(path, self.more_validation if like else self.more_data)
        return read_request(sources, self.request(sources, like, for_images=for_images))

    def request(
        self, sources: Sequence[Path], like: Examples | None = None, *, for_images: bool = False
    ) -> DataRequest:
        """Return what the readers need to know. `for_images` says that the model is known to take images.

        Raises:
            ValueError: An option for texts is given for images.
        """
        for_images = for_images or bool(self.image) or bool(like and like.are_images)
        for name in _ONLY_FOR_TEXTS if for_images else ():
            if option := self._given(name):
                raise ValueError(
                    f"{option} is for texts, and the model classifies images: leave it out. In a table, --image names "
                    "the images and --label their classes."
                )
        templates = self._templates()
        by_template = {role: template.column() for role, template in templates.items()}
        system = by_template.pop("system", None)
        named = self.text_column, self.pair_column, self.label_column, self.answer_column
        held_out = _paths(self.validation, self.more_validation) if self.validation and not like else ()
        return DataRequest(
            source=", ".join(map(str, sources)),
            task=like.task if like else self.task,
            asked=Columns(*(normalize(name) if name else None for name in named))._replace(**by_template),
            # A template that is just ``{x}`` reads the column ``x`` directly, and needs no rendering.
            templates=[template for template in templates.values() if template.column() is template.name],
            system=system,
            reasoning=normalize(self.reasoning_column) if self.reasoning_column else None,
            ignored=[normalize(name) for name in self.ignore_column or ()],
            conditions=self.drop_rows or (),
            rows_in=RowsIn(self.rows_in, is_validation=like is not None) if self.rows_in else None,
            paragraphs=bool(self.paragraphs),
            encoding=self.encoding,
            classes=set(like.labels) if like and like.labels else None,
            like=like,
            held_out=held_out,
            option=VALIDATION_DATA if like else TRAINING_DATA,
            form=like.form if like else None,
            for_images=for_images,
            must_match=not (held_out or like),  # otherwise a condition may match only in the other split
        )

    def _templates(self) -> dict[str, Template]:
        templates = {}
        for name in ("text", "prompt", "image", "pair", "label", "answer", "system"):
            if (text := getattr(self, name)) is not None:
                template = templates["text" if name in ("prompt", "image") else name] = Template(text, f"--{name}")
                if not template.needed_columns() and name != "system":
                    raise ValueError(
                        f"--{name} {text!r} has no field: put a column's name in braces, as in {{{text}}}."
                    )
        return templates

    def _check_roles(self) -> None:
        text = self._given("text", "prompt", "image", "text_column")
        label, answer = self._given("label", "label_column"), self._given("answer", "answer_column")
        self._given("pair", "pair_column")  # raises if both are set
        if self.task == "lm" and label:
            raise ValueError(f"--task lm uses no labels: leave out {label}.")
        if answer and (label or self.task not in (None, "lm")):
            other = label or f"--task {self.task}"
            raise ValueError(f"{answer} trains a language model, and {other} does not: leave out one of them.")
        if text == "--prompt" and not answer:
            raise ValueError("--prompt needs the text to generate too: give --answer, or --text in its place.")

    def _given(self, *names: str) -> str | None:
        """Return the command-line option of whichever of these fields is set, or None. Raise if several are set."""
        options = [f"--{name.replace('_', '-')}" for name in names if getattr(self, name)]
        if len(options) > 1:
            raise ValueError(f"{options[0]} and {options[1]} have the same role: leave out one of them.")
        return options[0] if options else None


def _paths(first: str | Path, more: Sequence[str] | None) -> list[Path]:
    return [Path(path).expanduser() for path in (first, *(more or ()))]
