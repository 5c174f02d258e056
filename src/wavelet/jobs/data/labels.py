"""Reads class labels and regression scores, and rejects labels that seem to mean something else.

``records`` are the rows of the data, and ``labels`` has one label for each row. ``column`` is the name of the label
column, ``columns`` names the column of every role, and ``source`` is the name of the data in warnings.
``request`` holds the options for reading, with the ``classes`` that are allowed.
"""

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Sequence

from wavelet.jobs.data import forms, missing
from wavelet.jobs.data.examples import DataRequest, Examples
from wavelet.jobs.data.kinds import list_of_classes
from wavelet.jobs.data.names import ANSWER_COLUMNS, SCORE_COLUMNS, Columns
from wavelet.jobs.data.rows import dropping
from wavelet.jobs.data.sources import EVALUATED_DATA
from wavelet.jobs.data.templates import paths_in
from wavelet.jobs.data.values import Record, as_number, strings_in, warn_of_data

_LARGEST_FLOAT32 = 3.4e38
_TOTAL = re.compile(r"((grand )?totals?|sum|average|mean):?", re.IGNORECASE)


def read_scores(records: Sequence[Record], column: str, request: DataRequest) -> list[float]:
    """Return the numbers in a column, which may have decimal commas.

    Raises:
        ValueError: A value is not a number, or its comma is ambiguous.
    """
    labels, source = strings_in(records, column), request.source
    scores = [_score(place, label, column, request) for (place, _), label in zip(records, labels, strict=True)]
    if column not in SCORE_COLUMNS and (label := list_of_classes(labels)):
        place = _place_of(label, records, labels)
        warn_of_data(f"{source}: {place} has {label!r}, which is read as {as_number(label)} and not as two classes.")
    missing.check_scores(records, column, source)
    if _ends_with_total(records, scores):
        warn_of_data(
            f"{source}: {records[-1][0]} seems to be a row of totals, and is read as an example. Remove it if it is."
        )
    return scores


def read_classes(
    records: Sequence[Record], column: str, stored: Sequence[str], request: DataRequest
) -> tuple[list[str], tuple[str, ...]]:
    """Return the class of each record, and the names of the class ids if the labels are such.

    ``stored`` are the names that the files store for their class ids. Other labels that differ only in letter case
    are one class. It has their most frequent spelling or, in data for evaluation, that of the model.

    Raises:
        ValueError: A label is not an allowed class, or has two spellings.
    """
    labels, classes = strings_in(records, column), request.like.classes if request.like else ()
    names = _class_names(labels, stored, request.like)
    if not (names or request.like):
        classes = _usual_spellings(records, labels, request.source)
    if are_usable_names(respelled := _spelled_as(classes, names)):
        names = respelled
    labels = name_classes(records, labels, names) if names else _spelled_as(classes, labels)
    _check_spellings(records, labels, column, request, names)
    return labels, tuple(names)


def are_usable_names(names: Sequence[str]) -> bool:
    """Whether there are names for the class ids, and they keep the classes apart."""
    return 0 < len(set(names)) == len(names)


def name_classes(records: Sequence[Record], labels: Sequence[str], names: Sequence[str]) -> list[str]:
    """Replace class numbers by their `names`.

    Raises:
        ValueError: A number has no name.
    """
    named = {str(number): name for number, name in enumerate(names)}
    for label in dict.fromkeys(labels):
        if label not in named:
            place = _place_of(label, records, labels)
            raise ValueError(
                f"{place} has the class {label}, but the {len(names)} classes are numbered from 0 to {len(names) - 1}: "
                "number them so, or write their names"
            )
    return [named[label] for label in labels]


def check_classes_are_meant(records: Sequence[Record], columns: Columns, source: str, *, is_asked_for: bool) -> None:
    """Raise a ValueError for labels that look like lists, fractions, free-text answers or missing values.

    `is_asked_for` means that the user gave ``--task classification``, in which case this at most warns.
    """
    labels = strings_in(records, columns.label or "")
    _check_lists(records, labels, source, is_asked_for)
    missing.check_classes(records, columns.label or "", source, is_asked_for=is_asked_for)
    if is_asked_for:
        return
    numbers = {label: number for label in dict.fromkeys(labels) if (number := as_number(label)) is not None}
    fractions = [label for label, number in numbers.items() if not number.is_integer()]
    if fractions and sum(label in numbers for label in labels) > len(labels) / 2:
        raise ValueError(
            f"{_place_of(fractions[0], records, labels)} has the label {fractions[0]}, which is a fraction. Give "
            "`--task regression` to predict the number, or `--task classification` to make each value a class"
        )
    if columns.label in ANSWER_COLUMNS and len(set(labels)) > max(2, len(labels) / 2):
        raise ValueError(
            f"most values of {columns.label} occur only once. Give "
            f"`{columns._replace(label=None, answer=columns.label).flags()}` to generate them, "
            f"or `{columns.flags()} --task classification` to make each a class"
        )


def _class_names(labels: Sequence[str], stored: Sequence[str], like: Examples | None) -> Sequence[str]:
    """Return the class names if the labels are class ids. Validation labels are named like the training labels."""
    if not are_usable_names(stored):
        stored = ()
    if like is None or (stored and like.class_names):
        return stored
    if set(labels) <= set(like.classes):
        return ()
    return stored or (like.class_names if all(label.isdecimal() for label in labels) else ())


def _usual_spellings(records: Sequence[Record], labels: Sequence[str], source: str) -> list[str]:
    """Return each class in its most frequent letter case, and warn if it has others."""
    usual: dict[str, str] = {}
    others = [label for label, _ in Counter(labels).most_common() if usual.setdefault(label.casefold(), label) != label]
    if others:
        finding = f"{_place_of(others[0], records, labels)} has {others[0]!r} for {usual[others[0].casefold()]!r}"
        warn_of_data(f"{source}: labels that differ only in letter case are one class, and {finding}.")
    return list(usual.values())


def _spelled_as(classes: Collection[str], labels: Sequence[str]) -> list[str]:
    counts = Counter(name.casefold() for name in classes)
    spellings = {name.casefold(): name for name in classes if counts[name.casefold()] == 1}
    return [spellings.get(label.casefold(), label) for label in labels]


def _check_spellings(
    records: Sequence[Record], labels: Sequence[str], column: str, request: DataRequest, names: Collection[str]
) -> None:
    """Reject a label with two spellings, or that is not allowed. If any is allowed, warn of labels that occur once."""
    counts, classes, source = Counter(labels), request.classes, request.source
    unknown = "not in the model's classes" if request.option == EVALUATED_DATA else "not in the training data"
    spellings: dict[str, str] = {}
    for label in counts:
        key = " ".join(unicodedata.normalize("NFKC", label).casefold().split())
        first = spellings.setdefault(re.sub(r"\.0*$", "", key), label)
        if label in (names if classes is None else classes):  # A model may have both Cardigan and cardigan.
            continue
        if first != label:
            problem = f"and an earlier one {first!r}: use one spelling"
        elif classes is not None and counts.keys().isdisjoint(classes):
            known = ", ".join(map(repr, sorted(classes)[:3]))
            problem = f"which is {unknown}, nor is any other label here. Use its classes, such as {known}"
        elif classes is not None:
            problem = f"which is {unknown}. Correct it, or give `{_dropping(column, label)}`"
        else:
            continue
        raise ValueError(f"{_place_of(label, records, labels)} has the label {label!r}, {problem}")
    if classes is None and (rare := [label for label, count in counts.items() if count == 1]):
        more = f" ({len(rare)} labels occur once)" if len(rare) > 1 else ""
        warn_of_data(f"{source}: only {_place_of(rare[0], records, labels)} has the label {rare[0]!r}{more}.")


def _ends_with_total(records: Sequence[Record], scores: Sequence[float]) -> bool:
    *others, last = scores
    is_sum = sum(score != 0 for score in others) > 2 and last > max(others) and math.isclose(last, sum(others))
    cells = records[-1][1].values()
    return is_sum or any(isinstance(cell, str) and _TOTAL.fullmatch(cell.strip()) for cell in cells)


def _score(place: str, label: str, column: str, request: DataRequest) -> float:
    if re.fullmatch(r"[+-]?[1-9]\d{0,2},\d{3}", label):
        raise ValueError(f"{place} has the score {label!r}, whose comma is ambiguous: use a decimal point, or no comma")
    if label.lower() in missing.NO_VALUE:
        raise ValueError(f"{place} has the score {label}: give `{_dropping(column, label)}` to leave such rows out")
    if (number := as_number(label)) is None:
        dropping_rows = f"give `{_dropping(column, label)}` to leave such rows out"
        remedies = (
            f"or {dropping_rows}" if request.like else f"{dropping_rows}, or give --task classification for classes"
        )
        raise ValueError(f"{place} has the score {label!r}: write a number, {remedies}")
    if abs(number) > _LARGEST_FLOAT32:
        raise ValueError(f"{place} has the score {label}, which a model in float32 cannot predict: use a larger unit")
    return number


def _check_lists(records: Sequence[Record], labels: Sequence[str], source: str, is_asked_for: bool) -> None:
    if (label := list_of_classes(labels)) is None:
        return
    finding = f"{_place_of(label, records, labels)} has the label {label!r}, which seems to list several classes"
    if is_asked_for:
        warn_of_data(f"{source}: {finding}. Each combination is taken as a class of its own.")
        return
    remedies = "Give `--task classification` to make each combination a class"
    if all(as_number(label) is not None for label in set(labels)):
        remedies += ", or `--task regression` if these are numbers with a decimal comma"
    raise ValueError(f"{finding}. {forms.MULTI_LABEL}. {remedies}")


def _dropping(column: str, label: str) -> str:
    return dropping(paths_in(column)[0], label)


def _place_of(label: str, records: Sequence[Record], labels: Sequence[str]) -> str:
    return records[labels.index(label)][0]
