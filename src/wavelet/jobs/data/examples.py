"""Defines the input and the output of the data readers: `DataRequest` and `Examples`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path

from wavelet.jobs.data.chats import Chat
from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.templates import Template
from wavelet.jobs.data.wrapped import RowsIn

_NO_COLUMNS = Columns()


@dataclass(frozen=True)
class Examples:
    """The examples that were read from data files. It unpacks as ``texts, labels``.

    Args:
        texts: The texts, the first of each pair, the message before each chat's first answer, or the paths of images.
        labels: The class of each text, for classification.
        pairs: The second text of each pair.
        scores: The number to predict for each text, for regression.
        chats: Conversations, or prompts with their answers. They are trained on in place of `texts`.
        columns: The columns that were read.
        companions: The columns or message fields that gave the system prompt, earlier turns, choices or reasoning.
        ignored: The columns and message fields that are not used.
        class_names: The class names that the files store, in the order of the class ids.
        left_out: The number of dropped rows for each reason, which is a phrase for the user.
        files: The files that were read.
        notes: Sentences that say how plain text was divided into examples, or where the images are from.
        checksums: The checksum of each image file, or None if the examples are not images.
        held_out: The validation images, if the image folder has a validation split.
    """

    texts: list[str]
    labels: list[str] | None
    _: KW_ONLY
    pairs: list[str] | None = None
    scores: list[float] | None = None
    chats: list[Chat] | None = None
    columns: Columns = _NO_COLUMNS
    companions: Mapping[str, str] = field(default_factory=dict)
    ignored: tuple[str, ...] = ()
    class_names: tuple[str, ...] = ()
    left_out: Mapping[str, int] = field(default_factory=dict)
    files: tuple[Path, ...] = ()
    notes: tuple[str, ...] = ()
    checksums: list[int] | None = None
    held_out: Examples | None = None

    def __iter__(self) -> Iterator[list[str] | None]:
        return iter((self.texts, self.labels))

    @property
    def classes(self) -> list[str]:
        """The classes that occur, in the order of their numbers if they have any, and otherwise alphabetically."""
        found = set(self.labels or ())
        if self.class_names:
            return [name for name in self.class_names if name in found]
        return sorted(found, key=lambda label: (len(label) if label.isdecimal() else 0, label))

    @property
    def are_images(self) -> bool:
        """Whether the examples are images, in which case `texts` holds their paths."""
        return self.checksums is not None

    @property
    def task(self) -> str:
        """The value of ``--task`` that these examples are for."""
        return "classification" if self.labels else "regression" if self.scores else "lm"

    @property
    def form(self) -> str:
        """The task in words."""
        if self.task == "lm":
            return "language modelling with the loss on " + ("the answers" if self.chats else "all tokens")
        inputs = "images" if self.are_images else "text pairs" if self.pairs else "texts"
        return f"{self.task} of {inputs}"


@dataclass(frozen=True, kw_only=True)
class DataRequest:
    """The arguments of `read_examples`, with normalized names. `source` is what messages call the data."""

    source: str
    task: str | None
    asked: Columns
    templates: Sequence[Template]
    system: str | None
    reasoning: str | None
    ignored: Sequence[str]
    conditions: Sequence[str]
    rows_in: RowsIn | None
    paragraphs: bool
    classes: Collection[str] | None
    like: Examples | None
    held_out: Sequence[Path]


def check_form(examples: Examples, like: Examples | None) -> None:
    """Raise a ValueError unless validation data is for the same task as the training data."""
    if like and examples.form != like.form:
        raise ValueError(f"it is for {examples.form}, and the training data for {like.form}: give the same columns")
