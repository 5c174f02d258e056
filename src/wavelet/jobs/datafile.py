"""Reads texts and labels from CSV, TSV, JSON Lines or text files, as editors and spreadsheets save them."""

from __future__ import annotations

import codecs
import csv
import io
import json
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from wavelet.text.warnings import DataWarning, warn

TEXT_COLUMNS = ("text", "sentence", "content", "question", "review")
LABEL_COLUMNS = ("label", "labels", "category", "class", "intent", "sentiment")

_HEADER_SEARCH_LINES = 20
_Record = tuple[int, dict[str, Any]]  # a line number, and values by normalized column name


class Examples(NamedTuple):
    """Texts, with one label each for classification and None for language modelling."""

    texts: list[str]
    labels: list[str] | None


def read_examples(
    path: Path,
    *,
    labelled: bool | None = None,
    text_column: str | None = None,
    label_column: str | None = None,
    classes: Collection[str] | None = None,
) -> Examples:
    """Read a data file, whose suffix gives its format.

    Args:
        labelled: whether to read labels; None decides by the columns.
        text_column: defaults to the one of `TEXT_COLUMNS` that the file has.
        label_column: defaults to the one of `LABEL_COLUMNS` that the file has.
        classes: the labels that are allowed; None allows any.

    Raises:
        ValueError: the file is unreadable, malformed or ambiguous. The message names the file and the line.
    """
    text_names = (_normalize(text_column),) if text_column else TEXT_COLUMNS
    label_names = (_normalize(label_column),) if label_column else LABEL_COLUMNS
    try:
        records = list(_records(path, text_names, label_names))
        if not records:
            raise ValueError("it has no examples")
        columns = list(dict.fromkeys(name for _, values in records for name in values))
        texts = _values(records, _choose(columns, text_names, "--text-column"))
        if labelled is False or (labelled is None and not label_column and len(columns) == 1):
            return Examples(texts, None)
        remedy = "--label-column, or give --task lm to train on the texts alone"
        labels = _values(records, _choose(columns, label_names, remedy))
        _check_labels(records, labels, classes)
        if classes is None and (rare := [label for label, count in Counter(labels).items() if count == 1]):
            line, more = records[labels.index(rare[0])][0], f" ({len(rare)} labels occur once)" * (len(rare) > 1)
            warn(f"{path}: only line {line} has the label {rare[0]!r}{more}.", DataWarning)
        return Examples(texts, labels)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}.") from error
    except ValueError as error:
        raise ValueError(f"{path}: {error}.") from error


def _records(path: Path, text_names: Sequence[str], label_names: Sequence[str]) -> Iterator[_Record]:
    raw, suffix = path.read_bytes(), path.suffix.lower()
    if suffix not in (".csv", ".tsv", ".jsonl", ".ndjson", ".json", ".txt", ".md"):
        raise ValueError("its format is not known: save it as .csv, .tsv, .jsonl or .txt")
    lines = list(io.StringIO(_decode(raw, path), newline=None))
    if not any(line.strip() for line in lines):
        return iter(())
    if "json" in suffix:
        return _json_records(lines)
    # Spreadsheets also save tables as .txt, where only a header with both columns tells them from prose.
    header = _find_header(lines, text_names, label_names)
    if suffix in (".csv", ".tsv"):
        header = header or _find_header(lines, text_names)
        if header is None:
            raise ValueError(
                f"no header names a column {' or '.join(text_names)}, and line 1 is {lines[0].strip()[:80]!r}: "
                "add a header, or name the column with --text-column"
            )
    if header:
        return _table_records(lines, *header)
    return ((number, {text_names[0]: line}) for number, line in enumerate(lines, 1) if line.strip())


def _decode(raw: bytes, path: Path) -> str:
    encoding = "utf-8"
    if raw.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        encoding = "utf-32"
    elif raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif raw.count(0) > len(raw) / 4:
        encoding = "utf-16-le" if raw[1::2].count(0) > raw[::2].count(0) else "utf-16-be"
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        line = raw[: error.start].decode(encoding, "replace").count("\n") + 1
        text = raw.decode("cp1252", "replace")
        partly_utf8 = not raw.decode("utf-8", "ignore").isascii()
        if encoding != "utf-8" or partly_utf8 or "\ufffd" in text or "\0" in text:
            raise ValueError(f"line {line} is not valid {encoding.upper()}: save the file as UTF-8 text") from error
        warn(f"{path}: line {line} is not UTF-8, so the file is read as Windows-1252.", DataWarning)
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ValueError(f"line {line} has a NUL character: save the file as UTF-8 text")
    return text.replace("\ufeff", "").removesuffix("\x1a")


def _json_records(lines: Sequence[str]) -> Iterator[_Record]:
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            value = json.loads(line.strip())
        except json.JSONDecodeError as error:
            raise ValueError(f"line {number} is not JSON ({error.msg}): write one object on each line") from error
        if not isinstance(value, dict):
            raise ValueError(f"line {number} is not a JSON object: write one object on each line")
        yield number, dict(zip(_column_names(list(value), number), value.values(), strict=True))


def _find_header(lines: Sequence[str], *wanted: Sequence[str]) -> tuple[int, str] | None:
    """The index and delimiter of the first line that has a column from each of the `wanted` groups."""
    csv.field_size_limit(2**31 - 1)  # a document can be longer than the default of 128 KiB
    for index, line in enumerate(lines[:_HEADER_SEARCH_LINES]):
        for delimiter in sorted("\t,;|", key=line.count, reverse=True):
            cells = set(map(_normalize, next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))))
            if all(cells.intersection(names) for names in wanted):
                return index, delimiter
    return None


def _table_records(lines: Sequence[str], start: int, delimiter: str) -> Iterator[_Record]:
    rows = _rows(lines, start, delimiter)
    header = _column_names(next(rows)[1], start + 1)
    width = max(index for index, name in enumerate(header, 1) if name)
    for number, cells in rows:
        if not "".join(cells).strip() or (width > 1 and list(map(_normalize, cells)) == header):
            continue
        if "".join(cells[width:]).strip():
            raise ValueError(
                f"line {number} has {len(cells)} fields and the header has {width}: "
                f"put double quotes around a text that contains {delimiter!r}"
            )
        yield number, {name: cell for name, cell in zip(header, cells + [""] * width, strict=False) if name}


def _rows(lines: Sequence[str], start: int, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    body = lines[start:]
    tabs = body[0].count("\t")
    if delimiter == "\t" and tabs and all(line.count("\t") == tabs for line in body if line.strip()):
        # Many TSV files use no quoting, so a quote that opens a text must not swallow the following lines.
        for number, line in enumerate(body, start + 1):
            yield number, [_unquote(cell.strip()) for cell in line.split("\t")]
        return
    trimmed = (re.sub(r'" +$', '"', line) for line in body)
    reader = csv.reader(trimmed, delimiter=delimiter, skipinitialspace=True, strict=True)
    number = start + 1
    try:
        for cells in reader:
            yield number, cells
            number = start + reader.line_num + 1
    except csv.Error as error:
        raise ValueError(
            f"line {number} has a misplaced quote ({error}): quote the whole field, and double the quotes inside it"
        ) from error


def _unquote(cell: str) -> str:
    return cell[1:-1].replace('""', '"') if re.fullmatch(r'"(?:[^"]|"")*"', cell) else cell


def _normalize(name: str) -> str:
    return re.sub(r"[\s_-]+", "_", unicodedata.normalize("NFC", name).strip()).casefold()


def _column_names(cells: Sequence[str], line: int) -> list[str]:
    names = list(map(_normalize, cells))
    for name in names:
        if name and names.count(name) > 1:
            raise ValueError(f"line {line} has two columns named {name!r}: rename one")
    return names


def _choose(columns: Sequence[str], names: Sequence[str], remedy: str) -> str:
    found = [name for name in names if name in columns]
    if len(found) == 1 or names[0] in found:
        return found[0]
    problem = f"it could be {' or '.join(found)}" if found else f"none is named {' or '.join(names)}"
    raise ValueError(f"its columns are {', '.join(columns)}, and {problem}: choose one with {remedy}")


def _values(records: Sequence[_Record], column: str) -> list[str]:
    values = []
    for number, record in records:
        value = record.get(column)
        if isinstance(value, list | dict):
            raise ValueError(f"line {number} has several values for {column!r}: give one string or number")
        if value is None or not str(value).strip():
            raise ValueError(f"line {number} has no value for {column!r}: fill it in, or delete the line")
        values.append(unicodedata.normalize("NFC", str(value).strip()))
    return values


def _check_labels(records: Sequence[_Record], labels: Sequence[str], classes: Collection[str] | None) -> None:
    spellings: dict[str, str] = {}
    for (number, _), label in zip(records, labels, strict=True):
        key = " ".join(unicodedata.normalize("NFKC", label).casefold().split())
        first = spellings.setdefault(re.sub(r"\.0*$", "", key), label)
        if first != label:
            raise ValueError(f"line {number} has the label {label!r}, and an earlier line {first!r}: use one spelling")
        if classes is not None and label not in classes:
            raise ValueError(f"line {number} has the label {label!r}, which is not in the training data")
