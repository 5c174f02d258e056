"""Guesses the roles of columns from their values. A guess is only ever offered in a message, never trained on."""

from __future__ import annotations

from collections.abc import Sequence

from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.values import Record, as_number, columns_of, filled

_NUM_SAMPLED = 200
_MAX_COLUMNS = 100
_WORDS_OF_PROSE = 3  # on average; names and classes have fewer


def guess_columns(records: Sequence[Record]) -> Columns | None:
    """Take the longest one or two texts as the input, and the column with the fewest values as the label."""
    sample = records[:_NUM_SAMPLED]
    cells = {}
    for name in columns_of(sample)[:_MAX_COLUMNS]:
        values = filled(sample, name)
        if values and not any(isinstance(value, list | dict | bytes) for value in values):
            cells[name] = [str(value) for value in values]
    if not cells:
        return None
    lengths = {name: sum(map(len, values)) for name, values in cells.items()}
    longest = sorted(cells, key=lengths.__getitem__, reverse=True)
    prose = [name for name in longest if _is_prose(cells[name])][:2] or longest[:1]
    texts = [name for name in cells if name in prose]  # in the file's order

    others = [name for name in cells if name not in texts]
    varying = [name for name in others if len(set(cells[name])) > 1] or others
    if not varying:
        return Columns(texts[0], answer=texts[1] if len(texts) > 1 else None)
    label = min(varying, key=lambda name: (len(set(cells[name])), lengths[name]))
    return Columns(texts[0], texts[1] if len(texts) > 1 else None, label)


def begins_with_header(rows: Sequence[Sequence[str]]) -> bool:
    """Whether the first row has no number, although a column has nothing else below it."""
    first, *body = rows
    if len(body) < 2 or any(as_number(cell) is not None for cell in first):  # one number may be a class like any other
        return False
    return any(
        name and all(index < len(row) and as_number(row[index]) is not None for row in body)
        for index, name in enumerate(first)
    )


def _is_prose(texts: Sequence[str]) -> bool:
    return sum(len(text.split()) for text in texts) >= _WORDS_OF_PROSE * len(texts)
