"""Reads the rows that a JSON object holds in a list, which ``--rows-in`` names."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from wavelet._utils.text.tables import first_of
from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data import names
from wavelet.jobs.data.names import PLACEHOLDER, TRAINING, as_written, column_names, normalize
from wavelet.jobs.data.offers import only, show_and_offer
from wavelet.jobs.data.values import Record, has_roles

_NUM_LISTS_SHOWN = 10
_VALIDATION_NAMES = ("validation", "valid", "val", "dev")


class RowsIn(NamedTuple):
    """The keys that lead to the rows, joined by dots, and whether validation data is being read."""

    path: str
    is_validation: bool


def unwrap(records: list[Record], rows_in: RowsIn) -> list[Record]:
    """Return the rows inside one file's records. Validation data may have a list of its own, or none.

    Raises:
        ValueError: The file has no such list, or it is not clear which list is for validation.
    """
    rows = _rows_at(records, rows_in.path)
    if rows and not (rows_in.is_validation and TRAINING.search(normalize(rows_in.path))):
        return rows
    lists = dict(_lists(records[0][1]))
    if not rows_in.is_validation:
        remedy = f"name one of {_listed(lists)}" if lists else "leave that option out"
        raise ValueError(f"it has no list of rows for --rows-in {rows_in.path}: {remedy}")
    if not rows and (len(records) > 1 or not lists):
        return records
    others = [path for path in lists if not TRAINING.search(normalize(path))]
    if (path := only(others, _VALIDATION_NAMES)) != PLACEHOLDER:
        return _rows_at(records, path)
    raise ValueError(f"it is not clear which of {_listed(lists)} is for validation: name that list validation")


def check_not_wrapped(record: Record, task: str | None, *, has_named_text: bool) -> None:
    """Raise a ValueError that offers ``--rows-in`` if a file's only record consists mostly of lists of rows.

    ``task`` is the requested task, or None. ``has_named_text`` says that the user has named the text's column or
    that images are read, so that the error need not offer templates.
    """
    values = record[1]
    lists = dict(_lists(values))
    is_example = any(isinstance(values.get(name), str) for name in (*names.TEXT_COLUMNS, *names.PROMPT_COLUMNS))
    if is_example or sum(len(str(rows)) for rows in lists.values()) <= len(str(values)) / 2:
        return
    finding = f"it is one object, with lists of rows in {_listed(lists)}"
    path = only(list(lists), ("train", "training"))
    option = f"--rows-in {quoted(path)}"
    if path == PLACEHOLDER:
        raise ValueError(f"{finding}. Give `{option}` with the list to read")
    rows = _rows_at([record], path)
    if "1" in rows[0][1] and not has_named_text:  # columns without names need templates too
        raise ValueError(f"{finding}. The list {path} has no column names. {show_and_offer(rows, task, option)}")
    raise ValueError(f"{finding}. Give `{option}` to read that list{', or name another' if len(lists) > 1 else ''}")


def _listed(lists: dict[str, list[Any]]) -> str:
    return first_of([f"{path} ({len(rows):,})" for path, rows in lists.items()], _NUM_LISTS_SHOWN)


def _lists(values: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, list[Any]]]:
    """The lists that could hold rows, by their paths. A chat, or a list of words or numbers, is part of one row."""
    for key, value in values.items():
        path = prefix + as_written(key)
        if isinstance(value, dict):
            yield from _lists(value, f"{path}.")
        elif isinstance(value, list) and not has_roles(value) and any(map(_could_be_row, value)):
            yield path, value


def _could_be_row(item: Any) -> bool:
    return isinstance(item, list | dict) or (isinstance(item, str) and " " in item)


def _rows_at(records: Sequence[Record], path: str) -> list[Record]:
    keys = normalize(path).split(".")
    start = records[0][1] if len(records) == 1 else [values for _, values in records]
    return [(f"row {number} of {path}", row) for number, row in enumerate(_descend(start, keys, {}), 1)]


def _descend(value: Any, keys: Sequence[str], inherited: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the rows that `keys` lead to. Nested rows inherit outer fields, as a SQuAD question needs its context."""
    if isinstance(value, dict):
        fields = _columns(value)
        for length in range(1, len(keys) + 1):  # a key may contain dots
            yield from _descend(fields.get(".".join(keys[:length])), keys[length:], inherited)
    elif isinstance(value, list):
        for row in map(_columns, value):
            if keys:
                outer = {name: field for name, field in row.items() if name != keys[0]}
                yield from _descend(row, keys, inherited | outer)
            else:
                yield inherited | row


def _columns(item: Any) -> dict[str, Any]:
    if isinstance(item, dict):
        return dict(zip(column_names(list(map(as_written, item)), "an object"), item.values(), strict=True))
    if has_roles(item):
        return {"messages": item}
    if isinstance(item, list):
        return {str(number): cell for number, cell in enumerate(item, 1)}
    return {"text": item}
