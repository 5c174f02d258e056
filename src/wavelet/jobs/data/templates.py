"""Templates such as ``{context} {answers.text[0]}``, which make a new column from the fields of each record.

A template is parsed once, and only looks values up. Nothing is evaluated, and a value is never parsed as a template.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from wavelet.jobs.data.names import TemplateName, as_written, normalize
from wavelet.jobs.data.values import Record, is_blank, is_messages, parsed_cell, string_at, unwrapped, warn_of_data

_PIECE = re.compile(r"\{\{|\}\}|\\[nt\\]|\{[^{}]*\}|[{}]|[^{}\\]+|\\")
_ESCAPES = {"{{": "{", "}}": "}", r"\n": "\n", r"\t": "\t", "\\\\": "\\"}
_INDEX = re.compile(r"\[(-?\d{1,9}|\*)\]")
_EVERY_ITEM = slice(None)

_Step = str | int | slice


class UnknownField(ValueError):
    """No record has a value for a field of a template."""


class _Field(NamedTuple):
    """A field of a template: its text with the braces, and the keys and indexes that lead to its value."""

    written: str
    steps: tuple[_Step, ...]

    def columns(self) -> list[str]:
        """Return the possible names of the field's column. There can be several, since a name may contain dots."""
        return _keys_at_start(self.steps)


class Template:
    """Text with fields in braces. ``{{``, ``}}``, ``\\n``, ``\\t`` and ``\\\\`` stand for one character each.

    Args:
        text: The template. It is also the ``name`` of the column that the template fills.
        option: The command-line option that gave the template, for messages.

    Raises:
        ValueError: A brace is not matched, or a field is empty.
    """

    def __init__(self, text: str, option: str) -> None:
        self.name = TemplateName(text)
        self._option = option
        self._parts = [self._part(piece) for piece in _PIECE.findall(text)]
        self._fields = [part for part in self._parts if isinstance(part, _Field)]

    def column(self) -> str:
        """Return the column with the template's values: ``x`` if the template is just ``{x}``, and else `name`."""
        is_one_name = self._parts == self._fields and [len(field.steps) for field in self._fields] == [1]
        return self._fields[0].columns()[0] if is_one_name else self.name

    def needed_columns(self) -> list[list[str]]:
        """Return the possible column names of each field. A table's header must have one name per field."""
        return [field.columns() for field in self._fields]

    def fill(self, records: Sequence[Record], class_names: Mapping[str, Sequence[str]], source: str) -> None:
        """Render the template into a new column `name` of each record. The value is blank if all fields are blank.

        Args:
            class_names: The class names of each column of class ids. A field is rendered as the name, not the id.
            source: The name of the data in warnings.

        Raises:
            UnknownField: A field is blank in every record.
            ValueError: A field holds several values.
        """
        num_blank = Counter[str]()
        incomplete = []
        for place, values in records:
            found = {field.written: _look_up(values, field.steps, class_names) for field in self._fields}
            blank = [written for written, value in found.items() if is_blank(value)]
            num_blank.update(blank)
            if blank and len(blank) == len(found):
                values[self.name] = None
                continue
            if blank:
                incomplete.append(f"{blank[0]} in {place}")
            values[self.name] = self._render(found, place)
        if unknown := [written for written, count in num_blank.items() if count == len(records)]:
            raise UnknownField(f"no row has a value for {unknown[0]} in {self._option}")
        if incomplete:
            count = f"{len(incomplete):,} of {len(records):,} rows"
            warn_of_data(f"{source}: {count} leave a field of {self._option} empty, first {incomplete[0]}.")

    def text_of(self, record: Record) -> str:
        """Return the template's text for one record, which stays as it is."""
        place, values = record
        return str(self._render({field.written: _follow(values, field.steps) for field in self._fields}, place))

    def _part(self, piece: str) -> str | _Field:
        if piece in _ESCAPES:
            return _ESCAPES[piece]
        if piece[0] not in "{}":
            return piece
        steps = _steps(piece[1:-1])
        if not steps or not isinstance(steps[0], str):
            raise ValueError(
                f"{self._option} has {piece!r} in it, which is no field: write a field as {{name}}, and a brace as "
                "{{ or }}."
            )
        return _Field(piece, steps)

    def _render(self, found: Mapping[str, Any], place: str) -> Any:
        if len(self._parts) == len(found) == 1 and is_messages(chat := next(iter(found.values()))):
            return chat
        texts = (part if isinstance(part, str) else _text(found[part.written], part, place) for part in self._parts)
        text = "".join(texts)
        return text.strip() if any(map(is_blank, found.values())) else text


def paths_in(column: str) -> list[str]:
    """Return the fields of the file from which a column is filled: a template's, or only the column itself."""
    if not isinstance(column, TemplateName):
        return [column]
    return [piece[1:-1] for piece in _PIECE.findall(column) if piece[0] == "{" and piece not in _ESCAPES]


def values_at(records: Sequence[Record], path: str) -> Iterator[Any]:
    """Yield each record's value of a column, or of a field such as ``meta.split``. One-item lists are unwrapped."""
    column, steps = normalize(path), _steps(as_written(path))
    for _, values in records:
        value = values.get(column) if column in values or len(steps) < 2 else _follow(values, steps)
        yield unwrapped(value)


def _steps(path: str) -> tuple[_Step, ...]:
    steps = list[_Step]()
    for number, piece in enumerate(_INDEX.split(path)):
        if number % 2:  # the pattern's group
            steps.append(_EVERY_ITEM if piece == "*" else int(piece))
        elif piece.strip():
            steps += (piece.removeprefix(".") if number else piece).split(".")
    return tuple(steps)


def _keys_at_start(steps: Sequence[_Step]) -> list[str]:
    """The first name, the first two joined by a dot, and so on."""
    names, keys = list[str](), []
    for step in steps:
        if not isinstance(step, str):
            break
        names.append(step)
        keys.append(normalize(".".join(names)))
    return keys


def _look_up(values: dict[str, Any], steps: Sequence[_Step], class_names: Mapping[str, Sequence[str]]) -> Any:
    value = _follow(values, steps)
    names = class_names.get(_keys_at_start(steps)[-1])
    if names and isinstance(value, int):
        return names[value] if 0 <= value < len(names) else None  # -1 means "no label"
    return value


def _follow(value: Any, steps: Sequence[_Step]) -> Any:
    """The value that `steps` lead to, or None."""
    if not steps:
        return value
    step, value = steps[0], parsed_cell(value)
    if isinstance(value, dict):
        fields = {normalize(str(key)): field for key, field in value.items()}
        for length, key in reversed(list(enumerate(_keys_at_start(steps), 1))):
            if key in fields:
                return _follow(fields[key], steps[length:])
    elif isinstance(value, list) and isinstance(step, int):
        return _follow(value[step], steps[1:]) if -len(value) <= step < len(value) else None
    elif isinstance(value, list) and isinstance(step, slice):
        items = [item for item in (_follow(item, steps[1:]) for item in value) if not is_blank(item)]
        return items if any(isinstance(item, list | dict) for item in items) else "\n".join(map(str, items))
    return None


def _text(value: Any, field: _Field, place: str) -> str:
    if is_blank(value):
        return ""
    if isinstance(value, list) and len(value) == 1 and not isinstance(value[0], list | dict):
        (value,) = value
    path = field.written[1:-1]
    if isinstance(value, list):
        raise ValueError(
            f"{place} has a list for {field.written}: write {{{path}[0]}} for its first item, or {{{path}[*]}} for "
            "a line with each"
        )
    if isinstance(value, dict):
        raise ValueError(
            f"{place} has an object for {field.written}: name a field, such as {{{path}.{next(iter(value))}}}"
        )
    return string_at((place, {path: value}), path, may_be_name=True)
