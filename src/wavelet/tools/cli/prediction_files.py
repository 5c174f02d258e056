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

from wavelet.jobs.data.id_columns import as_text
from wavelet.jobs.data.values import WrittenNumber, warn_of_data

if TYPE_CHECKING:
    from wavelet.jobs.data.input_rows import InputRow
    from wavelet.jobs.inference import Prediction

_BEFORE_FORMULA = re.compile(r'(^|[;|\t\r\n])(?=(?:[^\S\t\r\n]|")*[=+\-@＝＋－＠])')
"""Matches where a cell could begin with a formula. A spreadsheet that divides at other characters than commas does not
heed our quotes, so it also begins a cell after each of those, and after a line break."""
_NUMBER = re.compile(r"[+-]\d+(\.\d+)?")
_PLAIN_NAME = re.compile(r"[+\-@][\w+\-@=/.:#~ ]*")
"""An id such as ``-Ab3dE``, or a class such as ``+ve``. A spreadsheet may misread it, but without ``(``, ``|`` or ``!``
it can call nothing."""
_TEXTS = ("text", "pair")
"""The columns that only show what was read. By all others, programs join the predictions with their data."""
_SCORE_DIGITS = 7
"""All that float32 holds."""


def columns_for(rows: Sequence[InputRow], *, has_labels: bool) -> list[str]:
    """Return the columns that these inputs and their predictions fill."""
    ids = dict.fromkeys(heading for row in rows for heading in row.ids)
    texts = [name for name in _TEXTS if any(getattr(row, name) is not None for row in rows)]
    return ["input", *ids, *texts, *(["label"] if has_labels else []), "score"]


def write_csv(file: IO[str], columns: Sequence[str], predictions: Iterable[Prediction]) -> None:
    """Write a header and a row for each prediction, to a file that was opened with ``newline=""``."""
    writer = csv.writer(file)
    writer.writerow(map(_as_cell, columns))
    changed_names = []
    for prediction in predictions:
        fields = {name: "" if value is None else as_text(value) for name, value in _fields(prediction, columns).items()}
        cells = {name: _as_cell(text, is_name=name not in ("input", *_TEXTS)) for name, text in fields.items()}
        changed_names += [text for name, text in fields.items() if name not in _TEXTS and cells[name] != text]
        writer.writerow(cells.values())
    if changed_names:
        finding = f"Names that a spreadsheet would run as formulas get an apostrophe, first {changed_names[0]!r}"
        warn_of_data(f"{finding}. An --output that ends in .jsonl keeps them as they are.")


def write_json_lines(file: IO[str], columns: Sequence[str], predictions: Iterable[Prediction]) -> None:
    """Write an object for each prediction."""
    for prediction in predictions:
        entries = (f"{_as_json(name)}: {_as_json(value)}" for name, value in _fields(prediction, columns).items())
        file.write(f"{{{', '.join(entries)}}}\n")


WRITERS = {".csv": write_csv, ".jsonl": write_json_lines}


def _fields(prediction: Prediction, columns: Sequence[str]) -> dict[str, Any]:
    row, score = prediction.row, float(f"{prediction.score:.{_SCORE_DIGITS}g}")
    fields = {"input": row.name, "text": row.text, "pair": row.pair, **row.ids}
    fields |= {"label": prediction.label, "score": score}
    return {name: fields.get(name) for name in columns}


def _as_cell(text: str, *, is_name: bool = False) -> str:
    """Put an apostrophe wherever a spreadsheet could take the rest of a text for a formula."""
    is_harmless = _NUMBER.fullmatch(text) or (is_name and _PLAIN_NAME.fullmatch(text))
    return text if is_harmless else _BEFORE_FORMULA.sub(r"\1'", text)


def _as_json(value: object) -> str:
    return value.written if isinstance(value, WrittenNumber) else json.dumps(value, ensure_ascii=False)
