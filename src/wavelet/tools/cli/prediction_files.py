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

from wavelet.jobs.data.id_columns import OWN_HEADINGS
from wavelet.jobs.data.values import warn_of_data

if TYPE_CHECKING:
    from wavelet.jobs.data.input_rows import InputRow
    from wavelet.jobs.inference import Prediction

_FORMULA = re.compile(r"\s*[=+\-@]")
_NUMBER = re.compile(r"[+-]\d+(\.\d+)?")
_PLAIN_ID = re.compile(r"[+\-@][\w+\-@=/.:#~ ]*")
"""An id such as ``-Ab3dE``. A spreadsheet may misread it, but without ``(``, ``|`` or ``!`` it can call nothing."""
_SCORE_DIGITS = 7
"""All that float32 holds."""


def columns_for(rows: Sequence[InputRow], *, has_labels: bool) -> list[str]:
    """Return the columns that these inputs and their predictions fill."""
    ids = ["id"] if any(row.id is not None for row in rows) else []
    ids += dict.fromkeys(heading for row in rows for heading, _ in row.other_ids)
    texts = [name for name in ("text", "pair") if any(getattr(row, name) is not None for row in rows)]
    return ["input", *ids, *texts, *(["label"] if has_labels else []), "score"]


def write_csv(file: IO[str], columns: Sequence[str], predictions: Iterable[Prediction]) -> None:
    """Write a header and a row for each prediction, to a file that was opened with ``newline=""``."""
    writer = csv.writer(file)
    writer.writerow(map(_never_a_formula, columns))
    id_headings, changed_ids = [name for name in columns if name not in OWN_HEADINGS], []
    for prediction in predictions:
        fields = _fields(prediction, columns)
        cells = {name: _never_a_formula(value) for name, value in fields.items()}
        for name in id_headings:
            if _PLAIN_ID.fullmatch(str(fields[name])):
                cells[name] = fields[name]
            elif cells[name] != fields[name]:
                changed_ids.append(fields[name])
        writer.writerow(cells.values())
    if changed_ids:
        finding = f"Ids that a spreadsheet would run as formulas get an apostrophe, first {changed_ids[0]!r}"
        warn_of_data(f"{finding}. An --output that ends in .jsonl keeps them as they are.")


def write_json_lines(file: IO[str], columns: Sequence[str], predictions: Iterable[Prediction]) -> None:
    """Write an object for each prediction."""
    file.writelines(json.dumps(_fields(prediction, columns), ensure_ascii=False) + "\n" for prediction in predictions)


WRITERS = {".csv": write_csv, ".jsonl": write_json_lines}


def _fields(prediction: Prediction, columns: Sequence[str]) -> dict[str, Any]:
    row, score = prediction.row, float(f"{prediction.score:.{_SCORE_DIGITS}g}")
    fields = {"input": row.name, "id": row.id, "text": row.text, "pair": row.pair, **dict(row.other_ids)}
    fields |= {"label": prediction.label, "score": score}
    return {name: fields.get(name) for name in columns}


def _never_a_formula(cell: object) -> object:
    """Put an apostrophe before a text that a spreadsheet would run as a formula."""
    if isinstance(cell, str) and _FORMULA.match(cell) and not _NUMBER.fullmatch(cell):
        return f"'{cell}"
    return cell
