"""Formats multiple-choice questions: lists the choices in the prompt, and resolves the answer to one choice."""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from string import ascii_uppercase
from typing import Any, NamedTuple

from wavelet.jobs.data.rows import dropping
from wavelet.jobs.data.values import Record, as_number, is_blank, spelling, string_at

_KEEPS_OWN_KEYS = ContextVar("keeps_own_keys", default=False)


class Question(NamedTuple):
    """The lines that list the choices, and the answer to train on."""

    choices: str
    answer: str


class _Choices(NamedTuple):
    keys: list[str]
    texts: list[str]

    def line(self, index: int) -> str:
        return f"{self.keys[index]}. {self.texts[index]}"


@contextmanager
def keeping_own_keys() -> Iterator[None]:
    """Keep the letter that a choice begins with, so that ``A)6`` becomes ``A. A)6``, as in releases up to 0.5.0."""
    token = _KEEPS_OWN_KEYS.set(True)
    try:
        yield
    finally:
        _KEEPS_OWN_KEYS.reset(token)


def has_choices(value: Any) -> bool:
    """Whether a value lists choices: as a list, as an object from letters to texts, or as ARC's two lists."""
    return _parse(value) is not None


def read_questions(records: Sequence[Record], column: str, answer: str, *, counts_from_zero: bool) -> list[Question]:
    """Return each record's question. An answer that names a choice becomes that choice's line, such as ``B. oak``.

    Args:
        column: The name of the column that lists the choices.
        answer: The name of the column that holds the answer.
        counts_from_zero: Whether the file's metadata says that the answers are zero-based indexes.

    Raises:
        ValueError: The choices are malformed, or it is not clear which ones the answers mean.
    """
    answers = [string_at(record, answer) for record in records]
    offered: dict[int, _Choices] = {}
    for number, (place, values) in enumerate(records):
        if choices := _parse(values.get(column)):
            offered[number] = choices
        elif not is_blank(values.get(column)):
            raise ValueError(f"{place} has no list of at most 26 texts in {column!r}: correct it")
    given, places = [answers[number] for number in offered], [records[number][0] for number in offered]
    picked = _only_fitting(_readings(list(offered.values()), given, counts_from_zero), given, places, answer)

    questions = [Question("", text) for text in answers]
    for (number, choices), index in zip(offered.items(), picked, strict=True):
        lines = "\n".join(map(choices.line, range(len(choices.texts))))
        questions[number] = Question(lines, answers[number] if index is None else choices.line(index))
    return questions


def _parse(value: Any) -> _Choices | None:
    if isinstance(value, dict) and value.keys() == {"label", "text"}:
        keys, texts = value["label"], value["text"]
    elif isinstance(value, dict) and all(len(key) == 1 for key in value):
        given = {key: text for key, text in value.items() if text is not None}  # Parquet gives every row every key
        keys, texts = list(given), list(given.values())
    elif isinstance(value, list):
        keys, texts = list(ascii_uppercase[: len(value)]), value
    else:
        return None
    if not (isinstance(keys, list) and isinstance(texts, list) and 0 < len(keys) == len(texts)):
        return None
    if not all(isinstance(text, str | int | float) for text in texts):
        return None
    choices = _Choices([str(key) for key in keys], [str(text).strip() for text in texts])
    return choices if _KEEPS_OWN_KEYS.get() else _without_own_keys(choices)


def _without_own_keys(choices: _Choices) -> _Choices:
    """Remove the letters with which all texts begin, as in ``A)6``, ``(B) 7`` or ``C. 8``."""
    prefixes = [
        re.match(rf"\(?{re.escape(key)}(\)|[.:]\s)\s*(?=\S)", text, re.IGNORECASE)
        for key, text in zip(*choices, strict=True)
    ]
    texts = [prefix.string[prefix.end() :] for prefix in prefixes if prefix]
    return choices._replace(texts=texts) if len(texts) == len(prefixes) > 1 else choices


def _readings(offered: Sequence[_Choices], answers: Sequence[str], counts_from_zero: bool) -> list[list[int | None]]:
    """Interpret the answers as 0-based indexes and, unless `counts_from_zero`, as 1-based ones, letters and texts.

    Return a list for each interpretation, with the index of the choice that each answer names, or None.
    """
    readings: list[Callable[[_Choices], list[str]]] = [lambda choices: [str(n) for n in range(len(choices.texts))]]
    if not counts_from_zero:
        readings += [
            lambda choices: [str(n + 1) for n in range(len(choices.texts))],
            lambda choices: [spelling(key) for key in choices.keys],
            lambda choices: [spelling(text) for text in choices.texts],
        ]
    spelt = [spelling(answer) for answer in answers]
    return [
        [
            names.index(answer) if answer in names else None
            for names, answer in zip(map(read, offered), spelt, strict=True)
        ]
        for read in readings
    ]


def _only_fitting(
    readings: Sequence[Sequence[int | None]], answers: Sequence[str], places: Sequence[str], column: str
) -> Sequence[int | None]:
    """Return the only interpretation in which every answer names a choice.

    Failing that, mostly non-numeric answers all get None and so stay as they are, and numeric answers raise.
    """
    fitting = {tuple(indexes) for indexes in readings if None not in indexes}
    if len(fitting) == 1:
        return fitting.pop()
    num_numbers = sum(as_number(answer) is not None for answer in answers)
    if num_numbers < len(answers) / 2:
        return [None] * len(answers)
    if fitting:
        raise ValueError(
            f"it is not clear which choices the numbers in {column!r} mean, for example whether they "
            "count from 0 or from 1: write each answer as its choice's letter"
        )
    misfit = min(readings, key=lambda indexes: indexes.count(None)).index(None)
    raise ValueError(
        f"{places[misfit]} has the answer {answers[misfit]!r}, which names none of its choices. Correct it, or give "
        f"`{dropping(column, answers[misfit])}`"
    )
