"""Defines `Record`, one row of a data file, and the helpers that inspect and convert its values."""

import ast
import json
import math
import re
import unicodedata
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from wavelet._utils.text.terminal import printable
from wavelet._utils.text.warnings import DataWarning, warn

_NUM_SAMPLED = 1000
_NUMBER_BYTES = 8
_MAX_DEPTH = 100  # far deeper than any template reaches, and a tenth of Python's limit on recursion
_CONTAINERS = (list, dict)
_SURROGATE = re.compile(r"[\ud800-\udfff]")

Record = tuple[str, dict[str, Any]]
"""A row's location for messages, such as ``line 3``, and its values by normalized column name."""
UNREAD = ...
"""Stands for a cell of an unused column, of which only the first rows were read. It counts as blank."""


class UnreadableValue(bytes):
    """Describes a value that Python cannot hold. Like binary data, it is refused only where it is needed."""


class WrittenNumber(float):
    """A number that remembers how its file spells it, since the ids 1.1 and 1.10 differ."""

    def __init__(self, written: str) -> None:
        self.written = written


class StrippedCell(str):
    """A table's cell without its outer whitespace, which only an id keeps."""

    __slots__ = ("written",)
    written: str


def columns_of(records: Sequence[Record]) -> list[str]:
    """Return the names of the columns that any record has, in their order."""
    return list(dict.fromkeys(name for _, values in records for name in values))


def filled(records: Sequence[Record], column: str) -> list[Any]:
    """Return the values of a column that are not blank."""
    return [value for _, values in records if not is_blank(value := values.get(column))]


def records_by_column(records: Sequence[Record]) -> defaultdict[str, list[Record]]:
    """Return the records that have each column.

    A loop over the columns needs this, since all records for each column are too many if rows have keys of their own.
    """
    by_column = defaultdict[str, list[Record]](list)
    for record in records:
        for name in record[1]:
            by_column[name].append(record)
    return by_column


def filled_columns(records: Sequence[Record], columns: Sequence[str]) -> dict[str, list[Any]]:
    """Return the `filled` values of each of these columns, in linear time."""
    having = records_by_column(records)
    return {name: filled(having[name], name) for name in columns}


def is_blank(value: Any) -> bool:
    """Whether a value holds nothing. Tables write a missing number as NaN."""
    if isinstance(value, str):
        return not value.strip()
    if isinstance(value, list | dict):
        return not value
    return value is None or value is UNREAD or (isinstance(value, float) and math.isnan(value))


def is_messages(value: Any) -> bool:
    """Whether a value is a list of objects, as a chat is."""
    return isinstance(value, list) and any(isinstance(item, dict) for item in value)


def has_roles(value: Any) -> bool:
    """Whether a value is a list of messages that say who speaks."""
    return is_messages(value) and isinstance(value[0], dict) and bool(value[0].keys() & {"role", "from"})


def unwrapped(value: Any) -> Any:
    """Return the item of a list that has only one. Other values stay as they are."""
    return value[0] if isinstance(value, list) and len(value) == 1 else value


def parsed_cell(value: Any) -> Any:
    """Return the list or object that a string spells in JSON, or as pandas writes it. Other values stay as they are."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        for parse in (json.loads, ast.literal_eval):  # both read only literals
            with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                return without_deep_levels(parse(value.strip()))
    return value


def without_deep_levels(value: Any) -> Any:
    """Empty the lists and objects that lie too deep in a parsed value, in place, so that any code can recurse on it."""
    level = [value] if isinstance(value, _CONTAINERS) else []
    for _ in range(_MAX_DEPTH):
        if not level:
            break
        contents = (outer.values() if isinstance(outer, dict) else outer for outer in level)
        level = [item for items in contents for item in items if isinstance(item, _CONTAINERS)]
    for container in level:
        container.clear()
    return value


def spread[Item](items: Sequence[Item]) -> Sequence[Item]:
    """Return an evenly spaced sample that begins with the first item, since a file may be sorted by its label."""
    return items[:: math.ceil(len(items) / _NUM_SAMPLED) or 1]


def string_at(record: Record, column: str, *, may_be_name: bool = False) -> str:
    """Return one value with its outer whitespace, which matters in an answer such as indented code.

    Args:
        may_be_name: Whether the value could name a file or a class. Unlike a text, a name need not be valid Unicode.

    Raises:
        ValueError: The value is not a single string or number, or fails `check_characters`.
    """
    place, value = record[0], record[1][column]
    if isinstance(value, list | dict):
        raise ValueError(f"{place} has several values for {column!r}: give one string or number")
    if isinstance(value, UnreadableValue):
        raise ValueError(f"{place} has {value.decode()} for {column!r}: correct it, or store the column as strings")
    if isinstance(value, bytes):
        raise ValueError(f"{place} has binary data for {column!r}: store the column as UTF-8 strings")
    if not may_be_name:
        check_characters(str(value), place, column)
    return unicodedata.normalize("NFC", str(value))


def check_characters(text: str, place: str, column: str | None = None) -> None:
    """Raise a ValueError for a lone surrogate, which JSON can spell but no tokenizer takes."""
    if not text.isascii() and (surrogate := _SURROGATE.search(text)):
        where = f" in {column!r}" if column else ""
        raise ValueError(
            f"{place} has {surrogate[0]!r}{where}, which is only half of a character, as when a text is cut inside an "
            "emoji: remove it"
        )


def strings_in(records: Sequence[Record], column: str) -> list[str]:
    """Return a column's values without outer whitespace. They may be names, so their characters are not checked."""
    return [string_at(record, column, may_be_name=True).strip() for record in records]


def text_in(value: Any) -> str:
    """Return all strings inside a value, joined by spaces."""
    if isinstance(value, list | dict):
        return " ".join(filter(None, map(text_in, value.values() if isinstance(value, dict) else value)))
    return value.strip() if isinstance(value, str) else ""


def size_of(value: Any) -> int:
    """Return the bytes that a value counts towards the size limits."""
    if isinstance(value, str):
        return len(value) if value.isascii() else len(value.encode(errors="replace"))
    if isinstance(value, list | tuple | dict):
        return sum(map(size_of, value.values() if isinstance(value, dict) else value))
    return len(value) if isinstance(value, bytes) else _NUMBER_BYTES


def as_number(value: Any) -> float | None:
    """Return the finite number that a value spells, with a decimal point or comma, or None."""
    try:
        number = float(unicodedata.normalize("NFKC", str(value)).replace(",", ".").replace("\u2212", "-"))
    except ValueError:
        return None
    return number if math.isfinite(number) else None


def spelling(value: Any) -> str:
    """Return a short value in the form in which options are compared with it: ``false``, ``-1`` or ``test``."""
    number = as_number(value)
    if number is not None and number.is_integer():
        return str(int(number))
    return str(value).strip().casefold()


def warn_of_data(message: str) -> None:
    """Give a `DataWarning`. The message may quote a file's name or contents, so it is made `printable`."""
    warn(printable(message), DataWarning)
