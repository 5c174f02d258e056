"""Reads the texts, pairs or images for which a saved model is to predict, in the order of the input."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from wavelet._utils.phases import Phase, in_phase
from wavelet._utils.text.terminal import printable
from wavelet.jobs.data.examples import DataRequest
from wavelet.jobs.data.image_checks import cause_of, check_images, out_of_memory
from wavelet.jobs.data.image_files import FULL_DECODING, ImageDecoding, open_image
from wavelet.jobs.data.image_sources import find_tables
from wavelet.jobs.data.image_tree import ImageTree
from wavelet.jobs.data.input_rows import InputReader, InputRow
from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.own_outputs import holds_predictions
from wavelet.jobs.data.sources import EVALUATED_DATA, find_files, is_table, suffix_of
from wavelet.jobs.data.values import warn_of_data
from wavelet.jobs.data.wrapped import RowsIn
from wavelet.jobs.datafile import reporting_errors, run_reader
from wavelet.jobs.reading_record import ReadingRecord, roles_named_by
from wavelet.jobs.settings import FineTuning

if TYPE_CHECKING:
    from PIL.Image import Image


@dataclass(frozen=True)
class UnlabelledData:
    """The inputs in their order, the model's decoding, and lines that name the columns. No image is opened yet."""

    rows: list[InputRow]
    decoding: ImageDecoding
    notes: tuple[str, ...] = ()

    def check_images(self) -> tuple[str, ...]:
        """Decode each image once, with the errors and warnings of training, and return the notes on conversions."""
        images = [row.image for row in self.rows if row.image is not None]
        with reporting_errors("the images"):
            return check_images(images, self.decoding).notes if images else ()

    def open_image(self, row: InputRow) -> Image:
        """Decode a row's image as the training images were decoded, or raise a ValueError that names it."""
        assert row.image is not None
        try:
            return open_image(row.image, self.decoding)
        except MemoryError:
            raise ValueError(printable(out_of_memory(row.image))) from None
        except Exception as error:  # Pillow's decoders raise errors of many kinds
            raise ValueError(printable(f"{row.image}: {cause_of(error)}. Replace or remove it.")) from error


@in_phase(Phase.READING)
def read_unlabelled(given: FineTuning, record: ReadingRecord, id_column: str | None = None) -> UnlabelledData:
    """Read the data in `given`, whose options override the record's. Labels and recorded ``--drop-rows`` are ignored.

    A row with an empty text is kept, with a warning. A folder gives its images at any depth, sorted by name.

    Args:
        given: The data options of the current command, including the paths of ``--data``.
        record: The task, the columns and the data options that were saved with the model.
        id_column: The column of ids to copy. By default, it is recognized by its name.

    Raises:
        ValueError: The data is unreadable, ambiguous or empty.
    """
    if record.task == "lm":
        raise ValueError("A language model predicts no labels: give a model for classification or regression.")
    sources = given.sources()
    settings = replace(record.applied_to(given), label=None, label_column=None, drop_rows=given.drop_rows)
    request = settings.request(sources, for_images=record.decoding is not None)
    if request.for_images and record.decoding is None:
        raise ValueError("The model takes texts: leave out --image.")
    if settings.rows_in and not given.rows_in:
        request = replace(request, rows_in=RowsIn(settings.rows_in, is_validation=True))
    if not given.paragraphs and any(map(is_table, sources)):
        request = replace(request, paragraphs=False)
    request = replace(request, option=EVALUATED_DATA, is_input_recorded="text" not in roles_named_by(given))
    trained_on = Columns(record.columns.get("text"), record.columns.get("pair"))
    reader = InputReader(request, trained_on=trained_on, classes=record.classes, id_column=id_column)

    def read() -> list[InputRow]:
        rows: list[InputRow] = []
        files = {source: find_files(source, option=EVALUATED_DATA) for source in sources if not request.for_images}
        reader.check_size([file for found in files.values() for file in found])
        for source in sources:
            tree = ImageTree.of(source)
            tree.warn_of_predictions()
            if holds_predictions(source):
                warn_of_data(f"{source}: wavelet predict wrote it, and its rows are predicted anew.")
            if request.for_images:
                rows += _images(source, tree, reader, needs_table=bool(given.image or given.drop_rows))
            else:
                rows += _texts(source, files[source], reader, has_whole_files=record.has_whole_files)
                tree.warn_of_images()
        _check_rows(rows, request)
        return rows

    rows = run_reader(read, request)
    if id_column and not reader.column_notes:
        raise ValueError(printable(f"{request.source}: --id-column is for a table: name the table, or leave it out."))
    return UnlabelledData(rows, record.decoding or FULL_DECODING, _column_lines(reader.column_notes))


def _column_lines(notes: Mapping[Path, tuple[str, ...]]) -> tuple[str, ...]:
    """Return the lines on the columns once if all tables share them, and otherwise after each table's name."""
    if len(set(notes.values())) == 1:
        return tuple(map(printable, next(iter(notes.values()))))
    return tuple(printable(line) for file, lines in notes.items() for line in (f"File: {file}", *lines))


def _images(source: Path, tree: ImageTree, reader: InputReader, *, needs_table: bool) -> Iterator[InputRow]:
    if tree.images and not needs_table:
        tree.warn_of_others(set(tree.images), "images of a known format")
        yield from (InputRow(str(image), image=image) for image in tree.images)
    elif tree.images:
        raise ValueError(f"{source}: --image and --drop-rows are for a table: name the table, or leave them out.")
    else:
        reader.check_size(tables := find_tables(source, tree, EVALUATED_DATA))
        for table in tables:
            yield from reader.read(table)


def _texts(source: Path, files: Sequence[Path], reader: InputReader, *, has_whole_files: bool) -> Iterator[InputRow]:
    for file in files:
        if has_whole_files and file != source and suffix_of(file) == ".txt":
            yield reader.read_whole(file)
        else:
            yield from reader.read(file)


def _check_rows(rows: Sequence[InputRow], request: DataRequest) -> None:
    if not rows:
        raise ValueError(f"{request.source}: it has no rows: give other data.")
    if len({row.pair is None for row in rows}) > 1:
        raise ValueError(f"{request.source}: it has both single texts and pairs: give files of one form.")
    if empty := [row for row in rows if "" in (row.text, row.pair)]:
        finding = f"{len(empty):,} of {len(rows):,} rows have an empty text, first {empty[0].name}"
        warn_of_data(f"{finding}. They keep their places, but their predictions mean nothing.")
