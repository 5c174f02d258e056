"""What is asked of the readers of data, and what they return."""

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
    """What a file holds to train on. It unpacks as ``texts, labels``.

    Args:
        texts: the texts, the first of each pair, the message before each chat's first answer, or the paths of images.
        labels: the class of each text, for classification.
        pairs: the second text of each pair.
        scores: the number to predict for each text, for regression.
        chats: conversations, or prompts with their answers. They are trained on in place of `texts`.
        columns: the columns that were read.
        companions: the columns or message fields that gave the system prompt, earlier turns, choices or reasoning.
        ignored: the other columns and message fields.
        class_names: the names that the files give to the class numbers, in the order of those.
        left_out: the number of rows that are not among the examples, by the reason in words.
        files: the files that were read.
        notes: sentences that say how plain text was divided into examples, or where the images are from.
        checksums: of each file, if the examples are images.
        held_out: the validation images that lie beside these.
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
        """Whether `texts` are their paths."""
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
