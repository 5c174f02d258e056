"""Finds the values that stand for a missing label, in a column or in any field of a template.

In each check, ``column`` is the column or template that gives the labels, and ``source`` is the name of the data in
warnings.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from wavelet.jobs.data.kinds import are_classes
from wavelet.jobs.data.rows import dropping
from wavelet.jobs.data.templates import paths_in, values_at
from wavelet.jobs.data.values import Record, as_number, is_blank, spread, warn_of_data

NO_VALUE = ("na", "n/a", "n.a.", "#n/a", "<na>", "nan", "null", "\\n", "unlabeled", "unlabelled", "unsup", "[]")
"""Markers of a missing value, in lower case, as R, spreadsheets, pandas, SQL and public data sets write them."""
_SIGNS = "-\u2013\u2014?._"
_AMONG_NUMBERS = ("none", "unknown", "missing")  # among words, these are often classes
_NUMBERS = (-1, -9, -99, -100, -999)  # "no label" in GLUE, surveys and torch's losses


class _Marker(NamedTuple):
    finding: str
    remedy: str
    could_be_sentiment: bool


def check_classes(records: Sequence[Record], column: str, source: str, *, is_asked_for: bool) -> None:
    """Raise a ValueError if a class seems to mark a missing label.

    It only warns if the user asked for classification (`is_asked_for`), or if the classes are -1, 0 and 1.
    """
    for marker in _markers(records, paths_in(column)):
        if not (is_asked_for or marker.could_be_sentiment):
            raise ValueError(
                f"{marker.finding}. Give `{marker.remedy}` to leave such rows out, "
                "or `--task classification` to keep them"
            )
        _warn(marker, "a class", source)


def check_answers(records: Sequence[Record], column: str, source: str) -> None:
    """Warn if the answers to generate are class names, and one of them seems to mark a missing label."""
    paths = [path for path in paths_in(column) if are_classes(list(values_at(spread(records), path)))]
    for marker in _markers(records, paths):
        _warn(marker, "an answer", source)


def check_scores(records: Sequence[Record], column: str, source: str) -> None:
    """Warn if the only negative score seems to mark a missing score."""
    for marker in _markers(records, paths_in(column)):
        if not marker.could_be_sentiment:
            _warn(marker, "a score", source)


def _warn(marker: _Marker, role: str, source: str) -> None:
    message = f"{source}: {marker.finding}. It is taken as {role}; `{marker.remedy}` leaves such rows out."
    warn_of_data(message)


def _markers(records: Sequence[Record], paths: Sequence[str]) -> Iterator[_Marker]:
    for path in paths:
        places: dict[str, str] = {}
        for (place, _), value in zip(records, values_at(records, path), strict=True):
            if not is_blank(value):
                places.setdefault(str(value).strip(), place)
        if found := _words_and_signs(places) or _negative_numbers(places):
            yield _Marker(
                f"{places[found[0]]} has the label {found[0]}, which often means that an example has no label",
                " ".join(dropping(path, label) for label in {label.lower(): label for label in found}.values()),
                could_be_sentiment=set(map(as_number, places)) == {-1, 0, 1},
            )


def _words_and_signs(labels: Collection[str]) -> list[str]:
    found = [label for label in labels if label.lower() in NO_VALUE]
    signs = [label for label in labels if not any(map(str.isalnum, label))]
    if not any(sign.strip(_SIGNS) for sign in signs):  # beside "+", "-" is a class
        found += signs
    words = [label for label in labels if as_number(label) is None and label not in found]
    if len(words) == 1 and len(labels) > 2 and words[0].lower() in _AMONG_NUMBERS:
        found += words
    return found


def _negative_numbers(labels: Collection[str]) -> list[str]:
    """Return the only negative label if it is a usual marker such as -1, unless the classes are just -1 and 1."""
    numbers = {as_number(label): label for label in labels}
    negative = [number for number in numbers if number is not None and number < 0]
    if len(negative) == 1 and negative[0] in _NUMBERS and set(numbers) != {-1, 1}:
        return [numbers[negative[0]]]
    return []
