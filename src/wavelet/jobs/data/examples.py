"""Defines the input and the output of the data readers: `DataRequest` and `Examples`."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path

from wavelet.jobs.data import names
from wavelet.jobs.data.chats import Chat
from wavelet.jobs.data.decoding import DataSize
from wavelet.jobs.data.image_files import FULL_DECODING, ImageDecoding, ImageSource
from wavelet.jobs.data.image_store import ImageStore
from wavelet.jobs.data.names import Columns, TemplateName
from wavelet.jobs.data.rows import RowSelection, parse_condition
from wavelet.jobs.data.sources import SourceOption
from wavelet.jobs.data.tables import Wanted
from wavelet.jobs.data.templates import Template
from wavelet.jobs.data.values import Record
from wavelet.jobs.data.wrapped import RowsIn

_NO_COLUMNS = Columns()


@dataclass(frozen=True)
class Examples:
    """The examples that were read from data files.

    Args:
        texts: One string for each example: its text, the first text of its pair, the message before its chat's first
            answer, or the name of its image.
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
        images: The file or the cell that holds each image.
        decoding: How the images become pixels.
        are_whole_files: Whether each text is a file in the folder of its class.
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
    images: Sequence[ImageSource] = ()
    decoding: ImageDecoding = FULL_DECODING
    are_whole_files: bool = False

    @property
    def classes(self) -> list[str]:
        """The classes that occur, in the order of their class ids if they have any, and otherwise alphabetically."""
        found = set(self.labels or ())
        if self.class_names:
            return [name for name in self.class_names if name in found]
        return sorted(found, key=lambda label: (len(label) if label.isdecimal() else 0, label))

    @property
    def are_images(self) -> bool:
        """Whether the examples are images, in which case `texts` holds their names."""
        return self.checksums is not None

    @property
    def task(self) -> str:
        """The value of ``--task`` that these examples are for."""
        return "classification" if self.labels else "regression" if self.scores else "lm"

    @property
    def form(self) -> str:
        """A description of the task and its inputs, such as ``"classification of text pairs"``."""
        if self.task == "lm":
            return "language modelling with the loss on " + ("the answers" if self.chats else "all tokens")
        inputs = "images" if self.are_images else "text pairs" if self.pairs else "texts"
        return f"{self.task} of {inputs}"


@dataclass(frozen=True, kw_only=True)
class DataRequest:
    """The options with which data is read. `FineTuning.request` makes them, with normalized column names.

    Args:
        source: What messages call the data.
        option: The command-line option that has named the data, such as ``--validation``.
        form: The `Examples.form` that the data must have, or None for any.
        for_images: Whether the model is known to take images. Their column then has the role ``text``.
        must_match: Whether each of the `conditions` must match a row.
        recorded_conditions: The `conditions` that were restored from a saved model, and not given by the user.
        is_input_recorded: Whether the column or template of the text or image is left to what a saved model has
            recorded, since the user has not named one for this data.
        task: ``"classification"``, ``"regression"`` or ``"lm"``, or None to let the columns decide.
        asked: The column or template that the user has named for each role.
        templates: The templates that must be rendered into new columns.
        system: The column or template of the system prompt.
        reasoning: The column or message field to train on before each answer.
        ignored: The columns and message fields of ``--ignore-column``.
        conditions: The ``COLUMN=VALUE`` conditions of ``--drop-rows``.
        rows_in: Where the rows are inside a JSON object.
        paragraphs: Whether blank lines divide plain text into examples.
        encoding: The encoding of the text files that are not in UTF-8.
        classes: The labels that are allowed, or None for any.
        like: The training examples that validation data must match, or None when training data is read.
        held_out: The paths to exclude from folders and patterns, usually those of ``--validation``.
    """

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
    encoding: str | None
    classes: Collection[str] | None
    like: Examples | None
    held_out: Sequence[Path]
    option: SourceOption
    form: str | None
    for_images: bool
    must_match: bool
    recorded_conditions: Collection[str] = ()
    is_input_recorded: bool = False

    def wanted(self) -> Wanted:
        """Return the options that the file readers need: the columns to expect, and how to divide a file into rows."""
        return Wanted(
            Columns(*(None if isinstance(name, TemplateName) else name for name in self.asked)),
            [columns for template in self.templates for columns in template.needed_columns()],
            whole_lines=self.task == "lm",
            size=DataSize(),
            encoding=self.encoding,
            rows_in=self.rows_in,
            paragraphs=self.paragraphs,
            images=ImageStore() if self.for_images else None,
            needed=self._needed_columns(),
            ignored=self.ignored,
        )

    def _needed_columns(self) -> set[str]:
        """Return the columns that the options name, and the usual names for the roles that they leave open."""
        usual = set() if self.asked.label else {*names.LABEL_COLUMNS, *names.SCORE_COLUMNS}
        if not (self.asked.text or self.for_images):
            usual.update(names.TEXT_COLUMNS, *names.PAIRS)
        if self.task in (None, "lm") and not (self.asked.label or self.for_images):
            usual.update(names.ANSWER_COLUMNS, names.SYSTEM_COLUMNS, names.HISTORY_COLUMNS, names.CHOICE_COLUMNS)
            if not self.asked.text:
                usual.update(names.PROMPT_COLUMNS, names.CONTEXT_COLUMNS, names.CHAT_COLUMNS, ["contents"])
        conditions = (parse_condition(condition)[0] for condition in self.conditions)
        paths = [path for path in (*self.asked, self.system, self.reasoning, *conditions) if path]
        named = {*paths, *(re.split(r"[.[]", path)[0] for path in paths)}  # such as the column of ``meta.split``
        in_templates = (columns for template in self.templates for columns in template.needed_columns())
        return named.union(usual.difference(self.ignored), *in_templates)

    def select(self, records: list[Record]) -> RowSelection:
        """Return the records that meet none of the `conditions`."""
        rows = RowSelection(records, self.source)
        self.drop_from(rows, self.conditions)
        return rows

    def drop_from(self, rows: RowSelection, conditions: Sequence[str]) -> None:
        """Drop the rows that meet any of ``conditions``.

        A condition from a saved model is skipped if it would drop every row, as ``split=test`` would in a test file.
        """
        for condition in conditions:
            is_recorded = condition in self.recorded_conditions
            rows.drop(condition, must_match=self.must_match and not is_recorded, is_optional=is_recorded)

    def with_fields_as_templates(self, columns: Collection[str]) -> DataRequest:
        """Turn column options that name a nested field, such as ``--text-column translation.en``, into templates."""
        asked, templates = self.asked, list(self.templates)
        for role, name in self.asked._asdict().items():
            if name and not isinstance(name, TemplateName) and name not in columns and name.split(".")[0] in columns:
                templates.append(Template(f"{{{name!s}}}", f"--{role}-column"))
                asked = asked._replace(**{role: templates[-1].name})
        return replace(self, asked=asked, templates=templates)


def check_form(examples: Examples, form: str | None) -> None:
    """Raise a ValueError unless validation data has the `form` of the training data."""
    if form and examples.form != form:
        raise ValueError(f"it is for {examples.form}, but the training data is for {form}: give the same columns")
