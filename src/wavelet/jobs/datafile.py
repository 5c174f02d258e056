"""Reads the examples of data files or image folders, and turns failures into messages that are safe to print.

A ``request`` holds the user's options. `data/table_examples.py` turns the records of the files into examples.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from wavelet._utils.garbage import without_collections
from wavelet._utils.text.terminal import printable
from wavelet.jobs.data import image_tables, true_labels
from wavelet.jobs.data.examples import DataRequest, Examples, check_form
from wavelet.jobs.data.image_examples import read_image_folders
from wavelet.jobs.data.image_sources import find_tables, note_on_table
from wavelet.jobs.data.image_tree import ImageTree
from wavelet.jobs.data.records import FileContents, read_class_folders, read_files
from wavelet.jobs.data.sources import EVALUATED_DATA, VALIDATION_DATA, find_files
from wavelet.jobs.data.table_examples import TableReader, offer_columns
from wavelet.jobs.data.tables import NoHeader
from wavelet.jobs.data.wrapped import check_not_wrapped


@contextmanager
def reporting_errors(source: str) -> Iterator[None]:
    """Turn the errors of reading `source` into a ValueError whose message is safe to print."""
    try:
        yield
    except OSError as error:
        raise ValueError(printable(f"{error.filename or source} cannot be read: {error.strerror}.")) from error
    except ValueError as error:
        raise ValueError("\n".join(map(printable, str(error).split("\n")))) from error


def read_request(sources: Sequence[Path], request: DataRequest) -> Examples:
    """Read the examples in files, folders or patterns. The suffix of a file gives its format.

    Raises:
        ValueError: The data is unreadable, malformed or ambiguous. The message names the file and the line.
    """
    return run_reader(lambda: _read_sources(sources, request), request)


@without_collections()  # records form no cycles, and the collector's passes make large files slower per line
def run_reader[Data](read: Callable[[], Data], request: DataRequest) -> Data:
    """Return what `read` returns. Its errors, and a lack of memory, become a ValueError that is safe to print."""
    try:
        with reporting_errors(request.source):
            return read()
    except MemoryError:
        pass  # the traceback holds all the data read so far, so build the message after it is freed
    remedy = "Train on a part of it, allow more memory, or stream it from a job file"
    if request.option == EVALUATED_DATA:
        remedy = "Give a part of it at a time, or allow more memory"
    raise ValueError(
        f"{printable(request.source)}: the memory ran out while reading it, which takes about ten times its "
        f"uncompressed size. {remedy}."
    )


def _read_sources(sources: Sequence[Path], request: DataRequest) -> Examples:
    true_labels.check_not_predictions(sources, request)
    trees = [ImageTree.of(source) for source in sources]
    for tree in trees:
        tree.warn_of_predictions()
    if all(_is_image_folder(tree, request) for tree in trees):
        return read_image_folders(trees, request)
    held_out = []
    for source in request.held_out:
        tree = ImageTree.of(source)
        if not _is_image_folder(tree, request):
            held_out += _files_of(source, tree, replace(request, option=VALIDATION_DATA), ())
    files = []
    for source, tree in zip(sources, trees, strict=True):
        files += _files_of(source, tree, request, held_out)
    return _read(files, trees, request, are_named=files == list(sources))


def _has_images(tree: ImageTree, request: DataRequest) -> bool:
    return bool(tree.images) if request.for_images else tree.is_mostly_images()


def _is_image_folder(tree: ImageTree, request: DataRequest) -> bool:
    """Whether a source has images and no table, which would say what to train on."""
    return _has_images(tree, request) and not tree.tables


def _files_of(source: Path, tree: ImageTree, request: DataRequest, without: Collection[Path]) -> list[Path]:
    if request.for_images:
        return find_tables(source, tree, request.option, without)
    return find_files(source, option=request.option, without=without)


def _read(files: list[Path], trees: Sequence[ImageTree], request: DataRequest, *, are_named: bool) -> Examples:
    """Read the examples in `files`. Folder names can be classes, unless the files are named one by one."""
    wanted, contents = request.wanted(), None
    try:
        by_class = None if are_named or request.for_images else read_class_folders(files, wanted, request.task)
        contents = by_class or read_files(files, wanted)
        with _offering_rows_in(contents, request):
            examples = TableReader(contents, request).read()
        check_form(examples, request.form)
    except ValueError as error:
        message = str(error)
        if isinstance(error, NoHeader) and request.for_images:
            message = f"{error.problem}. {offer_columns(error.records, files, request)}"
        lines = [f"{request.source}: {message}."]
        is_one_list = (
            len({file.parent for file in files}) == 1 and contents and image_tables.lists_images(contents.records)
        )
        if not is_one_list:
            lines += [
                note_on_table(tree, request.option) for tree in trees if tree.tables and _has_images(tree, request)
            ]
        raise ValueError("\n".join(lines)) from error
    notes = (*sorted(contents.notes), *examples.notes)
    examples = replace(examples, files=tuple(files), notes=notes, are_whole_files=by_class is not None)
    true_labels.warn_of_contest_forms(files)
    for tree in trees:
        if examples.are_images:
            true_labels.check_against_folders(examples, tree, request)
            true_labels.check_all_are_listed(examples, contents.records, tree, request)
        else:
            tree.warn_of_images()
    return examples


@contextmanager
def _offering_rows_in(contents: FileContents, request: DataRequest) -> Iterator[None]:
    """Suggest ``--rows-in`` if reading fails and each file is a single JSON object that seems to wrap the rows."""
    try:
        yield
    except ValueError:
        if not request.rows_in and 0 < len(contents.records) == len(contents.columns_by_file):
            has_input = bool(request.asked.text) or request.for_images
            check_not_wrapped(contents.records[0], request.task, has_named_text=has_input)
        raise
