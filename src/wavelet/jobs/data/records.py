"""Reads the records of a data file in the format that its suffix names."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from wavelet.jobs.data import decoding
from wavelet.jobs.data.names import Columns, column_names
from wavelet.jobs.data.tables import table_records

Record = tuple[str, dict[str, Any]]
"""A place such as ``line 3``, and the values there by normalized column name."""

_SUFFIXES = (".csv", ".tsv", ".jsonl", ".ndjson", ".json", ".txt", ".md")
_SPACE = re.compile(r"\s*")


def read_records(path: Path, asked: Columns, *, whole_lines: bool) -> list[Record]:
    """Read all records. `asked` and `whole_lines` help to tell a table from prose, as in `table_records`.

    Raises:
        ValueError: the file is malformed or exceeds a limit.
        OSError: it cannot be read.
    """
    if path.is_dir():
        raise ValueError("it is a folder: name one file in it")
    if path.suffix.lower() == ".parquet":
        return list(_parquet_records(path))
    suffix = Path(path.name.lower().removesuffix(".gz")).suffix
    if path.exists() and suffix not in _SUFFIXES:
        raise ValueError("its format is not known: save it as .csv, .tsv, .jsonl, .json, .parquet or .txt")
    text = decoding.read_text(path, is_json="json" in suffix)
    if not text or text.isspace():
        return []
    if "json" in suffix:
        return list(_json_records(text))
    return list(table_records(list(io.StringIO(text)), suffix, asked, whole_lines=whole_lines))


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


def _parquet_records(path: Path) -> Iterator[Record]:
    try:
        import pyarrow
        from pyarrow import parquet
    except ImportError as error:
        raise ValueError(f"Parquet needs pyarrow ({error}): pip install 'wavelet-train[pretrained]'") from error
    if path.stat().st_size > decoding.MAX_FILE_BYTES:
        raise decoding.too_large()
    number = size = 0
    try:
        with parquet.ParquetFile(path) as file:
            names = column_names(file.schema_arrow.names, "its schema")
            for batch in file.iter_batches(batch_size=64):
                if (size := size + batch.nbytes) > decoding.MAX_FILE_BYTES:
                    raise decoding.too_large(f"row {number + 1}")
                for index, row in enumerate(batch.to_pylist()):
                    number += 1
                    if batch.nbytes > decoding.MAX_LINE_BYTES < batch.slice(index, 1).nbytes:
                        raise decoding.too_long(f"row {number}")
                    yield f"row {number}", dict(zip(names, row.values(), strict=True))
    except (pyarrow.ArrowException, OSError) as error:
        raise ValueError(f"it cannot be read as Parquet ({str(error).strip()}): download or write it again") from error
