"""Writes predictions as CSV or as JSON Lines.

A prediction has a ``label`` and a ``score``, which is the label's probability or, for regression, the predicted number.
Its ``row`` is the input, whose ``name`` is a file's path or a place such as ``line 3 of test.csv``.
"""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Iterable, Sequence
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from wavelet.jobs.data.input_rows import InputRow
    from wavelet.jobs.inference import Prediction

_FORMULA = re.compile(r"\s*[=+\-@]")
_NUMBER = re.compile(r"[+-]\d+(\.\d+)?")
_SCORE_DIGITS = 7
"""All that float32 holds."""


def columns_for(rows: Sequence[InputRow], *, has_labels: bool) -> list[str]:
    """Return the columns that these inputs and their predictions fill."""
    filled = [name for name in ("id", "text", "pair") if any(getattr(row, name) is not None for row in rows)]
    return ["input", *filled, *(["label"] if has_labels else []), "score"]


def write_csv(file: IO[str], columns: Sequence[str], predictions: Iterable[Prediction]) -> None:
    """Write a header and a row for each prediction, to a file that was opened with ``newline=""``."""
    writer = csv.writer(file)
    writer.writerow(columns)
    for prediction in predictions:
        writer.writerow(map(_never_a_formula, _fields(prediction, columns).values()))


def write_json_lines(file: IO[str], columns: Sequence[str], predictions: Iterable[Prediction]) -> None:
    """Write an object for each prediction."""
    file.writelines(json.dumps(_fields(prediction, columns), ensure_ascii=False) + "\n" for prediction in predictions)


WRITERS = {".csv": write_csv, ".jsonl": write_json_lines}


def _fields(prediction: Prediction, columns: Sequence[str]) -> dict[str, Any]:
    row, score = prediction.row, float(f"{prediction.score:.{_SCORE_DIGITS}g}")
    fields = {**row._asdict(), "input": row.name, "label": prediction.label, "score": score}
    return {name: fields[name] for name in columns}


def _never_a_formula(cell: object) -> object:
    """Put an apostrophe before a text that a spreadsheet would run as a formula."""
    if isinstance(cell, str) and _FORMULA.match(cell) and not _NUMBER.fullmatch(cell):
        return f"'{cell}"
    return cell
