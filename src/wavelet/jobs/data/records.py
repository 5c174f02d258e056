"""Reads the records of data files, each in the format that its suffix names."""

from __future__ import annotations

import io
import json
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from wavelet.jobs.data import decoding, forms
from wavelet.jobs.data.arrow import read_columnar
from wavelet.jobs.data.names import Columns, column_names, normalize
from wavelet.jobs.data.sources import SUFFIXES, suffix_of
from wavelet.jobs.data.tables import table_records
from wavelet.jobs.data.values import Record, columns_of

_SPACE = re.compile(r"\s*")
_FASTTEXT_PREFIX = "__label__"
_FASTTEXT_LABEL = re.compile(rf"(?<!\S){_FASTTEXT_PREFIX}(\S+)")


class FileContents(NamedTuple):
    """What one or several files hold.

    Args:
        class_names: for each column of class numbers whose names are stored with it, those names.
        columns_by_file: the columns of each file that has records.
    """

    records: list[Record]
    class_names: dict[str, list[str]]
    columns_by_file: dict[Path, list[str]]


def read_files(files: Sequence[Path], asked: Columns, *, whole_lines: bool) -> FileContents:
    """Read all records. `asked` and `whole_lines` help to tell a table from prose, as in `table_records`.

    Raises:
        ValueError: a file is malformed, or a limit is exceeded.
        OSError: a file cannot be read.
    """
    if sum(file.stat().st_size for file in files) > decoding.MAX_FILE_BYTES:
        raise decoding.too_large()
    contents = FileContents([], {}, {})
    folder = os.path.commonpath([file.absolute().parent for file in files])
    for file in files:
        name = file.absolute().relative_to(folder) if len(files) > 1 else None
        try:
            records, class_names = _read_file(file, asked, whole_lines)
        except ValueError as error:
            raise ValueError(f"{name}: {error}" if name else str(error)) from error
        _open_objects(records, asked)
        if name:
            records = [(f"{place} of {name}", values) for place, values in records]
        if not records:
            continue
        if contents.records and class_names != contents.class_names:
            raise ValueError(f"{name} names its classes differently from the files before it: save them alike")
        contents.records.extend(records)
        contents.class_names.update(class_names)
        contents.columns_by_file[file] = columns_of(records)
    return contents


def _read_file(path: Path, asked: Columns, whole_lines: bool) -> tuple[list[Record], dict[str, list[str]]]:
    suffix = suffix_of(path)
    if path.suffix.lower() in (".parquet", ".arrow"):
        return read_columnar(path)
    if suffix not in SUFFIXES or suffix in (".parquet", ".arrow"):
        raise ValueError("its format is not known: save it as .csv, .tsv, .jsonl, .json, .parquet or .txt")
    text = decoding.read_text(path, is_json="json" in suffix)
    if not text or text.isspace():
        return [], {}
    if "json" in suffix:
        return list(_json_records(text)), {}
    lines = list(io.StringIO(text))
    if suffix == ".txt" and _is_fasttext(lines):
        return list(_fasttext_records(lines)), {}
    return list(table_records(lines, suffix, asked, whole_lines=whole_lines)), {}


def _open_objects(records: Sequence[Record], asked: Columns) -> None:
    """Turn the fields of an object into columns, if one of them is asked for by a name such as ``translation.en``."""
    for column in {name.partition(".")[0] for name in asked.names() if "." in name}:
        for _, values in records:
            if isinstance(values.get(column), dict):
                values.update({f"{column}.{normalize(key)}": field for key, field in values.pop(column).items()})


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


def _json_records(text: str) -> Iterator[Record]:
    """The objects of an array, or objects that follow one another as in JSON Lines."""

    def skip(index: int) -> int:
        space = _SPACE.match(text, index)
        return space.end() if space else index

    decoder, index = json.JSONDecoder(), skip(0)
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
            raise ValueError(f"{place} is not JSON ({getattr(error, 'msg', error)}): {remedy}") from error
        if end - index > decoding.MAX_LINE_BYTES:
            raise decoding.too_long(place)
        if not isinstance(value, dict):
            raise ValueError(f"{place} is not a JSON object: {remedy}")
        yield place, dict(zip(column_names(list(value), place), value.values(), strict=True))
        index = skip(end)
        if is_array and text.startswith(",", index):
            index = skip(index + 1)
    if is_array and index == len(text):
        raise ValueError(f"the array is not closed after line {line}: the file may be cut off, so write it again")
    if is_array and (rest := skip(index + 1)) < len(text):
        line += text.count("\n", counted, rest)
        raise ValueError(f"line {line} continues after the end of the array: put all objects into one array")
