"""Guards against training on test data, by detecting columns that mark rows as held out for evaluation."""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from wavelet.jobs.data.kinds import are_short
from wavelet.jobs.data.names import HELD_OUT, PLACEHOLDER, TRAINING, column_name, ignoring, normalize
from wavelet.jobs.data.rows import RowSelection, dropping
from wavelet.jobs.data.values import Record, is_blank, spelling, spread, unwrapped, warn_of_data

_MAX_SPLITS = 20  # a column with more values is something else, and is not read to its end
_SPLIT_NAME = re.compile(r"(.*[_.])?(split(set)?|partition)(_?(name|id|label))?")
_SET_NAME = re.compile(r"(.*[_.])?((sub|data)?set|fold)")
_FLAG_NAME = re.compile(r"(.*\.)?((is|in|for)_?)?(?P<split>\w+?)(_?(set|split))?")
_YES, _NO = {"true", "1", "yes", "y"}, {"false", "0", "no", "n", ""}


def check_splits(rows: RowSelection, columns: Sequence[str], source: str) -> None:
    """Raise a ValueError if one of these columns, or a field of one, divides the rows into training and test rows.

    It only warns if no row is for training, or if ``--drop-rows`` has already chosen among the splits.

    Args:
        rows: The rows that remain for training. ``rows.filtered`` names the columns by which rows were dropped.
        columns: The columns to examine, which are those that have no role and are not ignored.
        source: The name of the data in warnings.
    """
    examined = set(columns)
    sampled: dict[str, tuple[str, str]] = {}  # the first spelling and the column of each field
    for column, path, value in _fields(spread(rows.records), examined):
        if not isinstance(value, dict):
            sampled.setdefault(normalize(path), (path, column))

    # One pass serves all fields, since an object that is keyed by ids has other fields in each row.
    values: dict[str, list[Any]] = {name: [] for name in sampled}
    for _, path, value in _fields(rows.records, examined):
        if (name := column_name(path)) in values:
            values[name].append(unwrapped(value))
    for name, (path, column) in sampled.items():
        if len(values[name]) < len(rows.records):
            values[name].append(None)  # for the rows that lack the field
        _check_field(_few_spellings(values[name]), path, column, source, is_chosen=name in rows.filtered)


def are_splits(name: str, values: Iterable[Any]) -> bool:
    """Whether a column says which rows are held out."""
    return bool(_SPLIT_NAME.fullmatch(name) or _held_out(name, _few_spellings(values)))


def _fields(records: Sequence[Record], columns: Collection[str]) -> Iterator[tuple[str, str, Any]]:
    """Yield the column, the path and the value of each cell in these columns, and of each field inside one."""
    for _, values in records:
        for column, cell in values.items():
            if column in columns:
                yield from ((column, path, value) for path, value in _with_fields(column, cell))


def _with_fields(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    yield path, value
    if isinstance(value, dict):
        for key, field in value.items():
            yield from _with_fields(f"{path}.{key}", field)


def refuse_held_out(finding: str, path: str, column: str, held_out: Sequence[str], *, source: str, warns: bool) -> None:
    """Raise a ValueError, or only warn, since the field ``path`` of ``column`` has the values ``held_out``."""
    finding += f" for evaluation ({', '.join(held_out)})"
    if not warns:
        remedy = " ".join(dropping(path, split) for split in held_out)
        raise ValueError(f"{finding}. Give `{remedy}` to leave them out, or `{ignoring(column)}` to train on all rows")
    warn_of_data(f"{source}: {finding}, and they are trained on. `{ignoring(column)}` accepts that.")


def _check_field(splits: list[str], path: str, column: str, source: str, *, is_chosen: bool) -> None:
    """Check a field whose distinct values are ``splits``. ``is_chosen`` says that ``--drop-rows`` has used it."""
    name = normalize(path)
    held_out = _held_out(name, splits)
    if held_out:
        finding = f"the column {path} marks rows as held out"
        refuse_held_out(finding, path, column, held_out, source=source, warns=is_chosen or held_out == splits)
    elif _SPLIT_NAME.fullmatch(name) and len(splits) > 1 and not is_chosen and not all(map(TRAINING.search, splits)):
        raise ValueError(
            f"the column {path} divides the rows into {', '.join(map(repr, splits))}. Give "
            f"`{dropping(path, PLACEHOLDER)}` with each value that marks test rows, "
            f"or `{ignoring(column)}` to train on all rows"
        )


def _few_spellings(values: Iterable[Any]) -> list[str]:
    """Return the distinct normalized values, with "" for a blank, or an empty list if they cannot name splits."""
    different: dict[Any, None] = {}
    for value in values:
        if isinstance(value, list | dict) or len(different) > _MAX_SPLITS:
            return []
        different["" if is_blank(value) else value] = None
    return list(dict.fromkeys(map(spelling, different))) if are_short(list(different)) else []


def _held_out(name: str, spellings: Collection[str]) -> list[str]:
    flag = _FLAG_NAME.fullmatch(name)
    if flag and len(spellings) > 1 and set(spellings) <= _YES | _NO:
        if TRAINING.fullmatch(flag["split"]):
            return [value for value in spellings if value and value in _NO]
        return [value for value in spellings if value in _YES and HELD_OUT.fullmatch(flag["split"])]
    short = [value for value in spellings if value.count(" ") <= 1]  # such as "test set"
    # Without one of these signs, "test" and "dev" may be kinds of tickets.
    if not (_SPLIT_NAME.fullmatch(name) or _SET_NAME.fullmatch(name) or any(map(TRAINING.search, short))):
        return []
    return [value for value in short if HELD_OUT.search(value) and not TRAINING.search(value)]
