"""Chooses the columns of ids that ``wavelet predict`` copies from a table, and the headings that they get."""

import re
from collections.abc import Sequence
from decimal import Decimal

from wavelet.jobs.data.names import as_written, normalize
from wavelet.jobs.data.values import Record, StrippedCell, WrittenNumber, columns_of, filled, is_blank, string_at

Id = str | int | float | None

_HEADED_ID = re.compile(r"(.*_)?(id|idx|uid|uuid|guid)|index")
"""The names of the columns that get the heading ``id``, on which programs that read the predictions rely."""
_CAMEL_CASE_ID = re.compile(r".+Id|.*[a-z\d]ID")
_OWN_HEADINGS = ("input", "text", "pair", "label", "score")
"""The columns of the predictions that hold no ids."""


def choose_id_columns(records: Sequence[Record], asked: str | None) -> dict[str, str]:
    """Return the column to copy for each heading. ``asked`` is the value of ``--id-column``.

    Without it, that is the column ``id``, or else those with a similar name that have another value in each row. If
    there are several, each is also copied under its own heading, since the data does not say which is meant.

    Raises:
        ValueError: The column that was asked for is missing, or its heading is taken.
    """
    columns = columns_of(records)
    if asked is not None:
        name = next((name for name in columns if name == normalize(asked)), None)
        if name is None:
            raise ValueError(f"its columns are {', '.join(map(as_written, columns))}: correct --id-column {asked}")
        if name in _OWN_HEADINGS:
            raise ValueError(f"the predictions have their own column {name}: rename it, or give another --id-column")
        return {as_written(name): name}
    if "id" in columns and _could_be_ids(records, "id"):
        return {"id": columns[columns.index("id")]}
    named = [name for name in columns if _HEADED_ID.fullmatch(name) or _CAMEL_CASE_ID.fullmatch(as_written(name))]
    found = [name for name in named if _tells_rows_apart(records, name)]
    under_own_headings = {as_written(name): name for name in found}
    headed_id = next(filter(_HEADED_ID.fullmatch, found), None)
    if headed_id is None:
        return under_own_headings
    return {"id": headed_id, **under_own_headings} if len(found) > 1 else {"id": headed_id}


def id_at(record: Record, column: str) -> Id:
    """Return an id as the file has it. A value that JSON cannot hold, such as a date, becomes a string."""
    value = record[1].get(column)
    if isinstance(value, str):
        return value.written if isinstance(value, StrippedCell) else value
    if is_blank(value):
        return None
    if isinstance(value, Decimal):
        return WrittenNumber(f"{value:f}")
    return value if isinstance(value, int | float) else string_at(record, column)


def as_text(value: Id) -> str:
    """Return an id in its file's spelling."""
    return value.written if isinstance(value, WrittenNumber) else str(value)


def _could_be_ids(records: Sequence[Record], column: str) -> bool:
    return not any(isinstance(value, list | dict | bytes) for value in filled(records, column))


def _tells_rows_apart(records: Sequence[Record], column: str) -> bool:
    is_complete = not any(is_blank(values.get(column)) for _, values in records) and _could_be_ids(records, column)
    return is_complete and len({as_text(id_at(record, column)) for record in records}) == len(records)
