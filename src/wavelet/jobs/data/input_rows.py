"""Turns each row of a file without labels into one input of a model."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data import image_tables, kinds, names, tagged, unused
from wavelet.jobs.data.examples import DataRequest
from wavelet.jobs.data.id_columns import Id, choose_id_columns, id_at
from wavelet.jobs.data.image_files import ImageSource
from wavelet.jobs.data.image_offers import offer_images
from wavelet.jobs.data.names import Columns, as_written
from wavelet.jobs.data.offers import offer_texts
from wavelet.jobs.data.records import FileContents, read_files, read_whole
from wavelet.jobs.data.sources import is_table
from wavelet.jobs.data.tables import NoHeader
from wavelet.jobs.data.templates import Template, UnknownField
from wavelet.jobs.data.values import (
    Record,
    columns_of,
    filled,
    filled_columns,
    is_blank,
    spread,
    string_at,
    warn_of_data,
)


class InputRow(NamedTuple):
    """One input of a model: a text, a pair of texts, or an image.

    Args:
        name: The path of the input's own file, or its place in a table, such as ``line 3 of test.csv``.
        ids: The value of each column of ids, by its heading in the predictions.
    """

    name: str
    text: str | None = None
    pair: str | None = None
    image: ImageSource | None = None
    ids: Mapping[str, Id] = {}


class InputReader:
    """Reads the inputs of files.

    Args:
        trained_on: The columns of the training data, which are preferred to other usual names.
        request: The options for reading. They name the columns (``asked``), the templates and the rows to drop, and say
            whether the model takes images.
        classes: The model's classes, by which a label on a line of text is recognized.
        id_column: The column of ids that the user has named.

    Attributes:
        column_notes: For each table that was read, the lines that say which of its columns are used and ignored.
    """

    def __init__(
        self, request: DataRequest, *, trained_on: Columns, classes: Collection[str], id_column: str | None
    ) -> None:
        self._classes = {name.casefold() for name in classes}
        self._request, self._trained_on, self._id_column = request, trained_on, id_column
        self.column_notes: dict[Path, tuple[str, ...]] = {}
        self._is_text_named = not request.is_input_recorded  # for this data, and not only for training
        self._wanted = request.wanted()._replace(
            whole_lines=True, keeps_blank_rows=not request.for_images, keeps_ids=True
        )
        if id_column:
            self._wanted = self._wanted._replace(needed={*self._wanted.needed, names.normalize(id_column)})
        self._needs_pair = bool(trained_on.pair or request.asked.pair)

    def check_size(self, files: Sequence[Path]) -> None:
        """Raise a ValueError if these files exceed the size limit, together with the earlier ones."""
        try:
            self._wanted.size.add_files(files)
        except ValueError as error:
            raise ValueError(f"{self._request.source}: {error}.") from error

    def read(self, file: Path) -> list[InputRow]:
        """Return the input of each row or line, or raise a ValueError that names the file."""
        try:
            contents = self._contents_of(file)
            return self._rows(contents, file) if contents.records else []
        except NoHeader as error:
            raise ValueError(f"{file}: {error.problem}. {self._offer(error.records, file)}.") from error
        except ValueError as error:
            raise ValueError(f"{file}: {error}.") from error

    def read_whole(self, file: Path) -> InputRow:
        """Return a text file as one input, or raise a ValueError that names it."""
        return InputRow(str(file), text=_cell(("", {"text": read_whole(file, str(file), self._wanted)}), "text"))

    def _contents_of(self, file: Path) -> FileContents:
        """Read a file as the training did, unless it is plain text without labels, whose commas must not cut it."""
        if is_table(file) or self._is_text_named or self._needs_pair:
            return read_files([file], self._wanted)
        is_numbered = self._wanted.is_numbered()
        contents = read_files([file], self._wanted.of_any_columns() if is_numbered else self._wanted)
        lines = [line for _, values in contents.records for line in values.values()] if contents.notes else []
        pattern = tagged.pattern_of_classes(lines, self._classes)
        if is_numbered and (pattern or _have_tabs(lines)):
            return read_files([file], self._wanted)
        if pattern:
            raise tagged.has_labels(lines, pattern, is_for_predictions=True)
        return contents

    def _rows(self, contents: FileContents, file: Path) -> list[InputRow]:
        selection = self._request.select(contents.records)
        for reason, count in selection.left_out.items():
            warn_of_data(f"{file}: left out {count:,} rows {reason}.")
        records, in_file = selection.records, columns_of(selection.records)
        id_columns = choose_id_columns(records, self._id_column)
        if contents.notes:  # Only plain text has them.
            columns = self._of_lines(records, file)
        else:
            request = self._request.with_fields_as_templates(in_file)
            columns = self._of_table(records, contents, file, request)
            unread = _unread(in_file, [*columns.names(), *id_columns.values()], request.templates)
            if request.is_input_recorded and not request.for_images:
                unused.check_recorded_numbers(records, unread, columns)
            self.column_notes[file] = self._notes(columns, in_file, id_columns, unread)
            self._warn_of_guesses(records, file, columns, id_columns, unread)
        inputs = self._images(records, columns, file) if self._request.for_images else _texts(records, columns, file)
        ids = ({heading: id_at(record, column) for heading, column in id_columns.items()} for record in records)
        return [row._replace(ids=of_row) for row, of_row in zip(inputs, ids, strict=True)]

    def _images(self, records: Sequence[Record], columns: Columns, file: Path) -> Iterator[InputRow]:
        assert columns.text is not None
        if lacking := [place for place, values in records if is_blank(values.get(columns.text))]:
            raise ValueError(f"{lacking[0]} has no image in {columns.text}: fill it in, or remove the row")
        images = image_tables.images_in(records, columns.text, [file])
        if not self._is_text_named:
            image_tables.check_namesakes(images, columns.text, file, stops=True)
        return (InputRow(str(image), image=image) for image in images)

    def _notes(
        self, columns: Columns, in_file: Sequence[str], id_columns: Mapping[str, str], unread: Sequence[str]
    ) -> tuple[str, ...]:
        written = {name: as_written(name) for name in in_file}
        used = [
            f"{written.get(name, name)} ({'--image' if self._request.for_images else columns.option(role)})"
            for role, name in columns._asdict().items()
            if name
        ]
        used += [f"{name} (copied as {heading})" for heading, name in id_columns.items()]
        return f"Columns used: {', '.join(used)}", f"Columns ignored: {', '.join(map(as_written, unread)) or 'none'}"

    def _warn_of_guesses(
        self, records: Sequence[Record], file: Path, columns: Columns, ids: Mapping[str, str], unread: Sequence[str]
    ) -> None:
        if "id" in ids and len(ids) > 1:
            finding = f"several columns could be its ids, and the heading id has the values of {ids['id']}"
            warn_of_data(f"{file}: {finding}. To copy only one column, give --id-column.")
        # Only a record of the training says whether a model takes single texts or pairs.
        if self._trained_on.text or self._is_text_named or columns.pair or self._request.for_images:
            return
        for name, values in filled_columns(spread(records), unread).items():
            if values and name not in self._request.ignored and kinds.are_texts(values) and kinds.is_prose(values):
                remedy = f"If the model takes pairs, give `--pair-column {quoted(as_written(name))}`"
                warn_of_data(f"{file}: the model reads {columns.text}, and not {name}. {remedy}.")

    def _of_lines(self, records: Sequence[Record], file: Path) -> Columns:
        """Return the only column of plain text. Its lines are finished inputs, so no recorded template applies."""
        if self._needs_pair:
            raise ValueError("the model takes pairs, and this is plain text: give a table with a column for each text")
        (column,) = columns_of(records)
        if _have_tabs(filled(records, column)):
            message = f"{file}: each whole line is one input, although it has tabs. Save a table as .tsv."
            warn_of_data(message)
        if self._is_text_named and self._request.templates:
            (template,) = self._request.templates
            template.fill(records, {}, str(file))
            return Columns(template.name)
        return Columns(column)

    def _of_table(self, records: Sequence[Record], contents: FileContents, file: Path, request: DataRequest) -> Columns:
        try:
            for template in request.templates:
                template.fill(records, contents.class_names, str(file))
        except UnknownField as error:
            raise ValueError(f"{error}. {self._offer(records, file)}") from None
        present = [name for name in columns_of(records) if name not in request.ignored]
        if request.for_images:
            return image_tables.choose_image_columns(records, present, request.asked, file, is_labelled=False)
        asked = request.asked
        if asked.pair and self._trained_on.text and not self._trained_on.pair:
            raise ValueError("the model takes single texts: leave out the option for a pair")
        columns = asked if asked.text else self._recognized(present)
        columns = columns._replace(pair=asked.pair or columns.pair)
        if unknown := [name for name in columns.names() if name not in present]:
            raise ValueError(f"no column is named {unknown[0]}. {self._offer(records, file)}")
        if not columns.text or (self._needs_pair and not columns.pair):
            raise ValueError(f"the names of its columns do not say what the model reads. {self._offer(records, file)}")
        return columns

    def _recognized(self, present: Sequence[str]) -> Columns:
        if self._trained_on.text and set(self._trained_on.names()) <= set(present):
            return self._trained_on
        if (pair := names.usual_pair(present)) and (self._needs_pair or not self._trained_on.text):
            return Columns(*pair)
        texts = ["text"] if "text" in present else [name for name in present if name in names.TEXT_COLUMNS]
        return Columns(texts[0]) if len(texts) == 1 else Columns()

    def _offer(self, records: Sequence[Record], file: Path) -> str:
        if self._request.for_images:
            return offer_images(records, file, needs_label=False)
        offer = offer_texts(records, needs_pair=self._needs_pair)
        if is_table(file) and "1" not in columns_of(records):
            offer += ". If the first line is no header, use the columns' numbers, such as {1}"
        return offer


def _have_tabs(lines: Sequence[str]) -> bool:
    return sum("\t" in line.strip() for line in lines) > len(lines) / 2


def _texts(records: Sequence[Record], columns: Columns, file: Path) -> Iterator[InputRow]:
    for record in records:
        yield InputRow(f"{record[0]} of {file}", text=_cell(record, columns.text), pair=_cell(record, columns.pair))


def _unread(in_file: Sequence[str], used: Sequence[str], templates: Sequence[Template]) -> list[str]:
    in_templates = {name for template in templates for group in template.needed_columns() for name in group}
    return [name for name in in_file if name not in used and name not in in_templates]


def _cell(record: Record, column: str | None) -> str | None:
    if column is None:
        return None
    return "" if is_blank(record[1].get(column)) else string_at(record, column).strip()
