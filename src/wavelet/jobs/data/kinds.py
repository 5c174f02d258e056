"""Tells from a column's values whether they are texts, classes, scores or lists of classes."""

import re
from collections import defaultdict
from collections.abc import Sequence, Set
from typing import Any

from wavelet.jobs.data.values import as_number

_MAX_CLASS_LENGTH = 40  # characters: enough for a few words, and little for a sentence
_WORDS_OF_PROSE = 3  # on average; names and classes have fewer
_SEPARATOR = re.compile(r"\s*[,;|#\n]\s*")
_SEPARATOR_IN_NAMES = re.compile(r"[\s/+;#]+")
_MIN_COMBINATIONS = 3  # One or two, such as A+B or "light blue" and "dark blue", are usually classes of their own.
_WRITTEN_LIST = re.compile(r"""\[.*(,|['"\d.]\s+['"\d]).*\]|\{.*[,:].*\}|c?\(['"].*,.*['"]\)""", re.DOTALL)
"""Matches a cell with a list or an object of JSON, Python, NumPy, SQL or R."""
_CALENDAR_WORD = re.compile(
    r"(mon|tues?|wed(nes)?|thu(rs)?|fri|sat(ur)?|sun)(day)?|jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?"
    r"|aug(ust)?|sep(t|tember)?|oct(ober)?|(nov|dec)(ember)?|[ap]m?|m|t|z|utc|at|of|on|st|nd|rd|th|(?-i:[A-Z]{2,3}T)",
    re.IGNORECASE,
)
_YEAR_OR_TIME = re.compile(r"(?<![\d.,])(19|20)\d\d(?!\d)|\d:\d\d|\d[./-]\w+[./-]\d\d")


def are_dates(values: Sequence[Any]) -> bool:
    """Whether most values are dates or times, in digits or with English names."""
    return sum(isinstance(value, str) and _is_date(value) for value in values) > len(values) / 2


def _is_date(text: str) -> bool:
    has_other_words = any(not _CALENDAR_WORD.fullmatch(word[0]) for word in re.finditer(r"[^\W\d]+", text))
    return not has_other_words and as_number(text) is None and bool(_YEAR_OR_TIME.search(text))


def are_texts(values: Sequence[Any]) -> bool:
    """Whether the values are free text, not numbers, classes or dates. A short constant string is only metadata."""
    if not all(isinstance(value, str) for value in values) or all(as_number(value) is not None for value in values):
        return False
    if are_scores(values) or are_classes(values) or are_dates(values):
        return False
    return is_prose(values) or len(values) == 1 or len(set(values)) > 1


def is_prose(texts: Sequence[str]) -> bool:
    """Whether the strings are longer than names are."""
    is_long = any(len(text) > _MAX_CLASS_LENGTH for text in texts)  # some scripts have no spaces
    return is_long or sum(len(text.split()) for text in texts) >= _WORDS_OF_PROSE * len(texts)


def are_scores(values: Sequence[Any]) -> bool:
    """Whether most cells are numbers that vary, and at least one has a fraction.

    A column of whole numbers is more likely to hold ids. The cells that are no numbers may be notes such as ``n/a``.
    """
    numbers = [number for number in map(as_number, values) if number is not None]
    if len(numbers) <= len(values) / 2 or len(set(numbers)) == 1:
        return False
    return not all(number.is_integer() for number in numbers)


def are_short(values: Sequence[Any]) -> bool:
    """Whether each value could be the name of a class."""
    return not any(isinstance(value, list | dict | bytes) or len(str(value)) > _MAX_CLASS_LENGTH for value in values)


def are_classes(values: Sequence[Any]) -> bool:
    """Whether a few short values repeat. Among very few rows, two different words count too."""
    if not are_short(values) or are_dates(values):
        return False
    most = len(values) / 2 if is_prose([str(value) for value in values]) else max(2, len(values) / 2)
    return 1 < len(set(values)) <= most and not are_scores(values)


def list_of_classes(labels: Sequence[str]) -> str | None:
    """Return the first label that seems to list several classes, or None.

    "Food, drink" counts as a list only if both parts occur in other labels too, and one of them in another position.
    """
    parts = {label: _SEPARATOR.split(label) for label in dict.fromkeys(labels)}
    are_numbers = all(part.isdecimal() for items in parts.values() for part in items)
    positions = defaultdict(list)
    for items in parts.values():
        for index, item in enumerate(items):
            positions[item].append(index)
    for label, items in parts.items():
        recur = all(len(positions[item]) > 1 for item in items) and any(len({*positions[item]}) > 1 for item in items)
        if (len(items) > 1 and (are_numbers or recur)) or _WRITTEN_LIST.fullmatch(label):
            return label
    return _combination_of(parts.keys())


def _combination_of(labels: Set[str]) -> str | None:
    """Return a label such as ``haze water`` or ``a/b``, if several are made of other labels, and words recur often."""
    words = {label: _SEPARATOR_IN_NAMES.split(label) for label in labels}
    combined = [label for label in labels if len(words[label]) > 1 and set(words[label]) <= labels]
    has_few_words = len(set().union(*words.values())) < len(labels)
    return combined[0] if len(combined) >= _MIN_COMBINATIONS and has_few_words else None
