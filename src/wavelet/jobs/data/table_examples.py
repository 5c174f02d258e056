"""Turns the records of tables and text files into examples: chooses their rows and columns, and then their kind.

Chats are read in `conversations.py`, and listed images in `image_examples.py`. In a ``request``, ``asked`` holds the
columns that the user has named, and ``conditions`` holds ``--drop-rows``.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

from wavelet.jobs.data import image_tables, unused
from wavelet.jobs.data import labels as label_checks
from wavelet.jobs.data.chats import holds_chats
from wavelet.jobs.data.columns import choose_columns
from wavelet.jobs.data.conversations import chat_examples
from wavelet.jobs.data.examples import DataRequest, Examples
from wavelet.jobs.data.image_examples import with_listed_images
from wavelet.jobs.data.image_files import is_image
from wavelet.jobs.data.image_offers import offer_images
from wavelet.jobs.data.image_splits import SPLIT_FOLDER, add_split_folders
from wavelet.jobs.data.names import CHAT_COLUMNS, SCORE_COLUMNS, Columns, TemplateName, as_written
from wavelet.jobs.data.offers import show_and_offer
from wavelet.jobs.data.records import FileContents
from wavelet.jobs.data.rows import RowSelection, parse_condition
from wavelet.jobs.data.splits import check_splits
from wavelet.jobs.data.templates import UnknownField
from wavelet.jobs.data.values import Record, columns_of, filled, is_messages, parsed_cell, string_at


class TableReader:
    """Reads the examples in the records of some files, once. It changes the records in place."""

    def __init__(self, contents: FileContents, request: DataRequest) -> None:
        if not contents.records:
            raise ValueError("it has no examples")
        self._contents = contents
        self._rows = RowSelection(contents.records, request.source)
        self._in_files = columns_of(contents.records)

        # The column with the folders of images does not exist yet, so the conditions on it must wait.
        self._on_folders = [
            condition
            for condition in request.conditions
            if parse_condition(condition)[0] == SPLIT_FOLDER and SPLIT_FOLDER not in self._in_files
        ]
        on_columns = [condition for condition in request.conditions if condition not in self._on_folders]
        request.drop_from(self._rows, on_columns)

        self._request = request = request.with_fields_as_templates(self._in_files)
        self._in_templates = _fill_templates(self._rows.records, contents, request) & set(self._in_files)
        consumed = () if request.for_images else self._in_templates  # the path of an image may contain its label
        taken = {*request.ignored, *consumed} - {*request.asked.names(), request.system}
        self._present = [name for name in self._in_files if name not in taken]  # the columns that can have a role
        self._present += [template.name for template in request.templates]

    def read(self) -> Examples:
        """Return the examples, or raise a ValueError that says what to correct."""
        request, records = self._request, self._rows.records
        if request.for_images or (not request.asked.text and image_tables.seems_to_be_images(records, self._present)):
            return self._images()
        columns, has_chats = self._choose_columns()
        examples = self._chats_or_texts(columns, has_chats=has_chats)
        return self._with_ignored_columns(examples, columns)

    def _images(self) -> Examples:
        """Read the names of the images as labelled texts, and then find the images."""
        table = next(iter(self._contents.columns_by_file))
        asked = image_tables.choose_image_columns(self._rows.records, self._present, self._request.asked, table)
        self._request = replace(self._request, asked=asked)
        columns, has_chats = self._choose_columns()
        if columns.text and columns.label:
            add_split_folders(self._rows.records, columns.text, columns.label)
        examples = self._chats_or_texts(columns, has_chats=has_chats)
        examples = with_listed_images(examples, self._rows, columns, self._contents, self._request)
        if SPLIT_FOLDER in self._request.ignored:
            examples = replace(examples, ignored=(*examples.ignored, SPLIT_FOLDER))
        return self._with_ignored_columns(examples, columns)

    def _choose_columns(self) -> tuple[Columns, bool]:
        """Return the column of each role, and whether the texts are chats. Rows that lack a value are left out."""
        records = self._rows.records
        columns = _choose(records, self._present, self._request)
        has_chats = not columns.label and holds_chats(filled(records, columns.text or ""))
        _unpack_cells(records, columns, has_chats=has_chats)
        _leave_out_incomplete(self._rows, columns, self._contents)
        return columns, has_chats

    def _chats_or_texts(self, columns: Columns, *, has_chats: bool) -> Examples:
        rows, request = self._rows, self._request
        request.drop_from(rows, self._on_folders)
        if not request.like:
            without_role = [name for name in self._in_files if name not in (*columns, *request.ignored)]
            check_splits(rows, without_role, request.source)

        _, first_row = rows.records[0]
        text = first_row[columns.text or ""]
        is_chat = has_chats or is_messages(text) or (isinstance(text, list) and columns.text in CHAT_COLUMNS)
        if columns.answer or (is_chat and not columns.label):
            return chat_examples(rows, self._present, columns, self._contents.class_names, request)
        if request.reasoning or request.system:
            option = "--reasoning-column" if request.reasoning else "--system"
            raise ValueError(f"{option} needs prompts with answers, or chats: leave it out")
        return _text_examples(rows.records, columns, self._contents, request)

    def _with_ignored_columns(self, examples: Examples, columns: Columns) -> Examples:
        """Check that no unused column seems to matter, and record what was used, ignored and left out."""
        rows, request = self._rows, self._request
        used = {*columns.names(), *examples.companions.values(), *self._in_templates}
        undecided = [name for name in self._present if name not in used | rows.filtered]
        unused.check_columns(rows.records, undecided, columns, request, generates=examples.chats is not None)
        if request.is_input_recorded and not request.for_images:
            unused.check_recorded_numbers(rows.records, undecided, columns)

        ignored = (*(name for name in self._in_files if name not in used), *examples.ignored)
        for name in () if request.like else request.ignored:
            if name not in ignored and name.partition(".")[0] not in self._in_templates:
                listed = ", ".join(map(as_written, self._in_files))
                raise ValueError(f"its columns are {listed}: correct --ignore-column {name}")
        return replace(examples, columns=columns, ignored=tuple(dict.fromkeys(ignored)), left_out=dict(rows.left_out))


def offer_columns(records: Sequence[Record], files: Collection[Path], request: DataRequest) -> str:
    """Return sentences that show the columns of the records, and suggest options that name them."""
    if request.for_images:
        return offer_images(records, next(iter(files)), needs_label=request.asked.label not in columns_of(records))
    return show_and_offer(records, request.task)


def _fill_templates(records: Sequence[Record], contents: FileContents, request: DataRequest) -> set[str]:
    """Add a column for each template, and return every column name that the templates could refer to."""
    for template in request.templates:
        try:
            template.fill(records, contents.class_names, request.source)
        except UnknownField as error:
            raise ValueError(f"{error}. {offer_columns(records, contents.columns_by_file, request)}") from None
    return {name for template in request.templates for names in template.needed_columns() for name in names}


def _unpack_cells(records: Sequence[Record], columns: Columns, *, has_chats: bool) -> None:
    """Parse chats that are stored as strings, and unwrap labels and answers from one-element lists, in place."""
    if has_chats and columns.text:
        for _, values in records:
            values[columns.text] = parsed_cell(values.get(columns.text))
    target = columns.label or columns.answer or ""
    for _, values in records:
        value = values.get(target)
        if isinstance(value, list) and len(value) == 1 and not isinstance(value[0], list | dict):
            values[target] = value[0]


def _choose(records: Sequence[Record], present: Sequence[str], request: DataRequest) -> Columns:
    asked, like = request.asked, request.like
    if request.system and request.system not in present:
        raise ValueError(f"no column is named {request.system}: correct --system")
    present = [name for name in present if name != request.system]
    in_file: dict[str | None, str] = {column: column for column in present}  # the values keep the file's spelling
    if both := [in_file.get(name, name) for name in (*asked, request.reasoning) if name and name in request.ignored]:
        raise ValueError(f"the column {both[0]} is both used and ignored: leave out one of its options")
    if like and like.columns.text and set(like.columns.names()) <= set(present):
        asked = like.columns
    chosen = choose_columns(records, present, asked, request.task)
    return Columns(*(in_file.get(name, name) for name in chosen))


def _leave_out_incomplete(rows: RowSelection, columns: Columns, contents: FileContents) -> None:
    needed = columns._replace(pair=None) if columns.answer else columns  # a prompt's context is optional
    for column in needed.names():
        for file, present in contents.columns_by_file.items():
            if column not in present and not isinstance(column, TemplateName):
                raise ValueError(f"{file} has no column {column!r}, unlike the other files: give files of one form")
        rows.leave_out_blank(column)
    target = columns.label or columns.answer
    if target is not None and target in contents.class_names:  # among named classes, -1 means "no label"
        rows.leave_out(lambda record: record[1][target] == -1, f"no value for {target!r}")


def _text_examples(
    records: Sequence[Record], columns: Columns, contents: FileContents, request: DataRequest
) -> Examples:
    assert columns.text is not None
    texts = [
        string_at(record, columns.text, may_be_name=is_image(record[1][columns.text])).strip() for record in records
    ]
    if columns.label is None:
        return Examples(texts, None)
    pairs = [string_at(record, columns.pair).strip() for record in records] if columns.pair else None
    has_scores = request.task is None and not request.asked.label and columns.label in SCORE_COLUMNS
    if request.task == "regression" or has_scores:
        scores = label_checks.read_scores(records, columns.label, request)
        return Examples(texts, None, pairs=pairs, scores=scores)

    stored = contents.class_names.get(columns.label, ())
    if not (request.like or label_checks.are_usable_names(stored)):
        label_checks.check_classes_are_meant(records, columns, request.source, is_asked_for=bool(request.task))
    labels, class_names = label_checks.read_classes(records, columns.label, stored, request)
    return Examples(texts, labels, pairs=pairs, class_names=class_names)
