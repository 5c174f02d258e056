"""Reads the records of data files, each in the format that its suffix names, or from a folder for each class."""

import io
import json
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from wavelet.jobs.data import decoding, forms, prose
from wavelet.jobs.data.arrow import read_columnar
from wavelet.jobs.data.names import PROMPT_COLUMNS, TEXT_COLUMNS, as_written, column_names
from wavelet.jobs.data.sources import SUFFIXES, is_table, suffix_of
from wavelet.jobs.data.tables import NoHeader, Wanted, table_records
from wavelet.jobs.data.values import (
    Record,
    WrittenNumber,
    columns_of,
    is_messages,
    size_of,
    spread,
    warn_of_data,
    without_deep_levels,
)
from wavelet.jobs.data.wrapped import unwrap

_SPACE = re.compile(r"\s*")
_INDENTED = re.compile(r"\{ *\n")
"""Matches the start of a pretty-printed JSON object, for which the parser's line number locates an error.

In JSON Lines, the parser reports a truncated line only on the line after it.
"""
_FASTTEXT_PREFIX = "__label__"
_FASTTEXT_LABEL = re.compile(rf"(?<!\S){_FASTTEXT_PREFIX}(\S+)")
_NUM_CLASSES_SHOWN = 3
_MOST_BYTES_PER_CHARACTER = 4  # in UTF-8


class FileContents(NamedTuple):
    """The records and the metadata of one or several data files.

    Args:
        class_names: The stored class names of each column of class ids that has them.
        columns_by_file: The columns of each file that has records.
        notes: Sentences that say how plain text was divided into records.
    """

    records: list[Record]
    class_names: dict[str, list[str]]
    columns_by_file: dict[Path, list[str]]
    notes: set[str]


def read_files(files: Sequence[Path], wanted: Wanted) -> FileContents:
    """Read the rows of all files as records, each with its location and its values by column.

    Args:
        wanted: What the command-line options say about the files: the columns that a header must have, where a JSON
            object keeps its rows, how plain text is divided, and where embedded images are stored.

    Raises:
        ValueError: A file is malformed, or a limit is exceeded.
        OSError: A file cannot be read.
    """
    wanted.size.add_files(files)
    contents = FileContents([], {}, {}, set())
    folder = os.path.commonpath([file.absolute().parent for file in files])
    lines_by_file = {}
    for file in files:
        name = file.absolute().relative_to(folder) if len(files) > 1 else None
        try:
            records, class_names = _read_file(file, wanted, contents.notes)
        except NoHeader as error:
            raise NoHeader(f"{name}: {error.problem}" if name else error.problem, error.records, error.remedy) from None
        except ValueError as error:
            raise ValueError(f"{name}: {error}" if name else str(error)) from error
        if name:
            records = [(f"{place} of {name}", values) for place, values in records]
        if not records:
            continue
        if contents.records and class_names != contents.class_names:
            raise ValueError(f"{name} names its classes differently from the files before it: save them alike")
        contents.records.extend(records)
        contents.class_names.update(class_names)
        contents.columns_by_file[file] = columns_of(records)
        if name and not is_table(file) and contents.columns_by_file[file] == ["text"]:
            lines_by_file[name] = records
    if not wanted.whole_lines:
        forms.check_not_parallel(lines_by_file)
    return contents


def _read_file(path: Path, wanted: Wanted, notes: set[str]) -> tuple[list[Record], dict[str, list[str]]]:
    suffix, class_names = suffix_of(path), dict[str, list[str]]()
    if wanted.paragraphs and is_table(path):
        raise ValueError("--paragraphs divides plain text, and this is a table: leave it out")
    if path.suffix.lower() in decoding.COLUMNAR:
        records, class_names = read_columnar(path, wanted)
    elif suffix in SUFFIXES and suffix not in decoding.COLUMNAR:
        records = list(_text_records(decoding.read_text(path, wanted.encoding), suffix, wanted, notes))
    else:
        raise ValueError("its format is not known: save it as .csv, .tsv, .jsonl, .json, .parquet or .txt")
    if records and wanted.rows_in:
        records = unwrap(records, wanted.rows_in)
    _check_lengths(records, wanted)
    return records, class_names


def _text_records(text: str, suffix: str, wanted: Wanted, notes: set[str]) -> Iterable[Record]:
    column = wanted.columns.text or "text"
    if not text or text.isspace():
        return []
    if wanted.paragraphs:
        notes.add(prose.BY_PARAGRAPHS)
        return prose.texts_between(prose.BLANK_LINES, text, column)
    lines = [] if "json" in suffix else list(io.StringIO(text.rstrip("\n") if wanted.keeps_blank_rows else text))
    if "json" in suffix or (suffix == ".txt" and _is_json(text, lines)):
        records = list(_json_records(text, WrittenNumber if wanted.keeps_ids else float))
        return records if wanted.rows_in else _rows_of_frame(records)
    is_plain = suffix in (".txt", ".md")
    for number, line in enumerate(lines if is_plain else (), 1):
        if len(line.rstrip()) > decoding.MAX_EXAMPLE_BYTES:  # searching it for labels would take minutes
            raise decoding.too_long(f"line {number}")
    if suffix == ".txt" and _is_fasttext(lines):
        return _fasttext_records(lines)
    is_marked = is_plain and prose.has_markers(lines)
    rows = table_records(lines, suffix, wanted._replace(whole_lines=wanted.whole_lines or is_marked))
    if rows is not None:
        return rows
    notes.add(prose.BY_MARKERS if is_marked else prose.note_on_lines(lines))
    if is_marked:
        return prose.texts_between(prose.MARKER, text, column)
    return prose.single_lines(lines, column, keeps_blank=wanted.keeps_blank_rows)


def _check_lengths(records: Iterable[Record], wanted: Wanted) -> None:
    """Refuse an example beyond the size limit. Only the columns that could become part of it count."""
    for place, values in records:
        used = [value for name, value in values.items() if name in wanted.needed]
        is_short = _MOST_BYTES_PER_CHARACTER * len(repr(used)) <= decoding.MAX_EXAMPLE_BYTES  # quicker than counting
        if not is_short and size_of(used) > decoding.MAX_EXAMPLE_BYTES:
            raise decoding.too_long(place)


def _is_json(text: str, lines: Sequence[str]) -> bool:
    """Whether a text file holds an object on most lines, or is one object or one array of objects."""
    filled = spread([line for line in lines if line.strip()])
    candidates = [text] if text.lstrip().startswith(("[", "{\n")) else filled
    num_objects = 0
    for candidate in candidates:
        with suppress(ValueError, RecursionError):
            value = json.loads(candidate)
            num_objects += isinstance(value, dict) or is_messages(value)
    return num_objects > len(candidates) / 2


def _rows_of_frame(records: list[Record]) -> list[Record]:
    """Expand a single JSON object that holds a whole table, as pandas writes it. Other records stay as they are."""
    frame = records[0][1] if len(records) == 1 else {}
    rows: list[Any]
    if frame.keys() in ({"columns", "data"}, {"columns", "index", "data"}) and _are_all(list, frame.values()):
        if not _are_all(list, frame["data"]):
            return records
        rows = [dict(zip(frame["columns"], row, strict=False)) for row in frame["data"]]
    elif frame.keys() == {"schema", "data"} and isinstance(frame["data"], list) and _are_all(dict, frame["data"]):
        rows = frame["data"]
    elif _are_columns(frame):
        rows = [dict(zip(map(as_written, frame), row, strict=True)) for row in zip(*frame.values(), strict=True)]
    elif not frame or not _are_all(dict, frame.values()):
        return records
    elif all(key.isdecimal() for column in frame.values() for key in column):
        index = sorted({key for column in frame.values() for key in column}, key=int)
        rows = [{name: column.get(key) for name, column in frame.items()} for key in index]
    elif all(key.isdecimal() for key in frame):
        rows = [frame[key] for key in sorted(frame, key=int)]
    else:
        return records
    places = (f"row {number}" for number in range(1, len(rows) + 1))
    return [_record(place, row) for place, row in zip(places, rows, strict=True)]


def _are_columns(frame: dict[str, Any]) -> bool:
    """Whether an object has a list for each column of a table, and not for each split or for one sentence's words."""
    if len(frame) < 2 or not _are_all(list, frame.values()) or len(set(map(len, frame.values()))) > 1:
        return False
    texts = (cell for name in (*TEXT_COLUMNS, *PROMPT_COLUMNS) for cell in frame.get(name, ()))
    return any(isinstance(cell, str) and " " in cell for cell in texts)


def _are_all(kind: type, values: Iterable[Any]) -> bool:
    return all(isinstance(value, kind) for value in values)


def _record(place: str, values: dict[Any, Any]) -> Record:
    return place, dict(zip(column_names(list(map(str, values)), place), values.values(), strict=True))


def _is_fasttext(lines: Sequence[str]) -> bool:
    filled = [line for line in lines if line.strip()]
    return sum(line.lstrip().startswith(_FASTTEXT_PREFIX) for line in filled) > len(filled) / 2


def _fasttext_records(lines: Sequence[str]) -> Iterator[Record]:
    for number, line in enumerate(lines, 1):
        labels = _FASTTEXT_LABEL.findall(line)
        if len(labels) > 1:
            raise ValueError(f"line {number} has {len(labels)} fastText labels. {forms.MULTI_LABEL}")
        if line.strip():
            yield f"line {number}", {"text": _FASTTEXT_LABEL.sub("", line), "label": labels[0] if labels else None}


def _json_records(text: str, parse_float: type[float]) -> Iterator[Record]:
    """The objects of an array, or objects that follow one another as in JSON Lines."""

    def skip(index: int) -> int:
        space = _SPACE.match(text, index)
        return space.end() if space else index

    decoder, index = json.JSONDecoder(parse_float=parse_float), skip(0)
    is_array = text[index] == "["
    index = skip(index + is_array)
    line, counted, number = 1, 0, 0
    while index < len(text) and not (is_array and text[index] == "]"):
        line, counted, number = line + text.count("\n", counted, index), index, number + 1
        place = f"line {line} (item {number})" if is_array else f"line {line}"
        remedy = "write one object on each line, or one array of objects"
        try:
            value, end = decoder.raw_decode(text, index)
        except (ValueError, RecursionError) as error:
            if isinstance(error, json.JSONDecodeError) and _INDENTED.match(text, index):
                place, remedy = f"line {error.lineno}", "correct it, or the line before it"
            raise ValueError(f"{place} is not JSON ({getattr(error, 'msg', error)}): {remedy}") from error
        if not isinstance(value, dict):
            raise ValueError(f"{place} is not a JSON object: {remedy}")
        yield _record(place, without_deep_levels(value))
        index = skip(end)
        if is_array and text.startswith(",", index):
            index = skip(index + 1)
    if is_array and index == len(text):
        raise ValueError(f"the array is not closed after line {line}: the file may be cut off, so write it again")
    if is_array and (rest := skip(index + 1)) < len(text):
        line += text.count("\n", counted, rest)
        raise ValueError(f"line {line} continues after the end of the array: put all objects into one array")


def read_class_folders(files: Sequence[Path], wanted: Wanted, task: str | None) -> FileContents | None:
    """Read text files in one folder per class as ``text`` and ``label``. Return None for any other layout.

    ``task`` is the requested task, as from ``--task``, or None if no task was named.

    Raises:
        ValueError: No option says whether the folders are classes, or only divide a corpus.
    """
    wanted.size.add_files(files)
    root = Path(os.path.commonpath([file.absolute().parent for file in files]))
    labels = {file: file.absolute().parent.name for file in files if file.absolute().parent != root}
    classes = list(dict.fromkeys(labels.values()))
    has_layout = len(classes) > 1 and len(labels) > len(files) / 2 and all(suffix_of(file) == ".txt" for file in files)
    names_columns = any(group[0] not in ("text", "label") for group in wanted.groups())
    if (
        not has_layout
        or names_columns
        or task not in (None, "classification")
        or not _is_prose(next(iter(labels)), wanted)
    ):
        return None
    if task is None and not wanted.columns.label:
        raise ValueError(
            f"its text files lie in folders such as {', '.join(classes[:_NUM_CLASSES_SHOWN])}, which could be classes. "
            "Give `--task classification` to classify each file by its folder, or `--task lm` to train on the lines"
        )
    if beside := [file.name for file in files if file not in labels]:
        warn_of_data(f"{root}: left out {len(beside)} files beside the classes' folders, first {beside[0]}.")
    return FileContents([_example(file, label, root, wanted) for file, label in labels.items()], {}, {}, set())


def read_whole(file: Path, place: str, wanted: Wanted) -> str:
    """Return a text file as one example, or raise a ValueError that begins with ``place``."""
    try:
        text = decoding.read_text(file, wanted.encoding)
    except ValueError as error:
        raise ValueError(f"{place}: {error}") from error
    if size_of(text) > decoding.MAX_EXAMPLE_BYTES:
        raise decoding.too_long(place)
    return text


def _is_prose(file: Path, wanted: Wanted) -> bool:
    """Whether a file has neither a header nor labels of its own."""
    return columns_of(read_files([file], wanted.of_any_columns()._replace(whole_lines=True)).records) in (["text"], [])


def _example(file: Path, label: str, root: Path, wanted: Wanted) -> Record:
    place = str(file.absolute().relative_to(root))
    return place, {"text": read_whole(file, place, wanted), "label": label}
