"""Finds the header and delimiter of CSV, TSV and text files, and splits them into rows."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence

from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.jobs.data import names
from wavelet.jobs.data.guessing import begins_with_header, guess_columns
from wavelet.jobs.data.names import Columns, column_names, normalize
from wavelet.jobs.data.values import Record, printable

_DELIMITERS = "\t,;|"
_HEADER_SEARCH_LINES = 20
_MAX_HEADER_LENGTH = 2**18
_MAX_NAME_LENGTH = 24  # a longer cell in the first line is more likely a text than a column's name


def table_records(lines: Sequence[str], suffix: str, asked: Columns, *, whole_lines: bool) -> Iterator[Record]:
    """Return each row's place and values. Without a header, the columns are named 1, 2 and so on.

    Args:
        whole_lines: read a text file line by line even if its lines have tabs.
    """
    csv.field_size_limit(2**31 - 1)  # a document can be longer than the default of 128 KiB
    is_table = suffix in (".csv", ".tsv")
    is_numbered = bool(asked.names()) and all(name.isdecimal() for name in asked.names())
    filled = [line for line in lines if line.strip()]
    has_tabs = sum("\t" in line.strip() for line in filled) >= 0.9 * len(filled)
    for wanted in _headers(Columns() if is_numbered else asked, alone=is_table or (has_tabs and bool(asked.text))):
        if header := _find_header(lines, wanted):
            return _records(lines, *header, has_header=True)
    if not (is_table or is_numbered or (has_tabs and not whole_lines)):
        name = asked.text or "text"
        return ((f"line {number}", {name: line}) for number, line in enumerate(lines, 1) if line.strip())
    delimiter = "\t" if has_tabs else _delimiter(filled[:_HEADER_SEARCH_LINES])
    start = lines.index(filled[0])
    rows = [[cell.strip() for cell in _cells(line, delimiter)] for line in filled[:_HEADER_SEARCH_LINES]]
    if is_numbered:
        numbers = [cell for cell in rows[0] if cell]  # pandas writes 0, 1 and so on for columns without names
        counts = len(numbers) > 1 and any(numbers == [str(n + base) for n in range(len(numbers))] for base in (0, 1))
        records = _records(lines, start, delimiter, has_header=counts)
        if begins_with_header(rows):
            next(records)
            warn(printable(f"The line {filled[0].strip()[:80]!r} is taken for a header, and left out."), DataWarning)
        return records
    if begins_with_header(rows):
        return _records(lines, start, delimiter, has_header=True)
    raise ValueError(_no_header(filled[0], rows, asked, is_table))


def _headers(asked: Columns, *, alone: bool) -> Iterator[Sequence[Sequence[str]]]:
    """The headers to look for, best first. Each needs one name from every group.

    Spreadsheets also save tables as .txt, where only two known names tell a header from prose. `alone` allows one.
    """
    texts = (asked.text,) if asked.text else names.TEXT_COLUMNS
    yield [texts, (asked.label,) if asked.label else names.LABEL_COLUMNS]
    if len(asked.names()) > 1:
        yield [(name,) for name in asked.names()]
    if not asked.text:
        yield [names.PROMPT_COLUMNS, (asked.answer,) if asked.answer else names.ANSWER_COLUMNS]
        yield from ([(first,), (second,)] for first, second in names.PAIRS)
        yield [texts, names.SCORE_COLUMNS]
        yield [("chosen",), ("rejected",)]
    if alone:
        yield [texts]


def _find_header(lines: Sequence[str], wanted: Sequence[Sequence[str]]) -> tuple[int, str] | None:
    """The index and delimiter of the first line that has a column from each of the `wanted` groups."""
    for index, line in enumerate(lines[:_HEADER_SEARCH_LINES]):
        if len(line) <= _MAX_HEADER_LENGTH:
            for delimiter in sorted(_DELIMITERS, key=line.count, reverse=True):
                cells = set(map(normalize, _cells(line, delimiter)))
                if all(cells.intersection(group) for group in wanted):
                    return index, delimiter
    return None


def _cells(line: str, delimiter: str) -> list[str]:
    if delimiter == "\t":
        return [_unquote(cell.strip()) for cell in line.split("\t")]
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))


def _delimiter(lines: Sequence[str]) -> str:
    """The delimiter that divides the most lines into as many fields as the first."""

    def agreement(delimiter: str) -> int:
        widths = [len(_cells(line, delimiter)) for line in lines]
        return widths.count(widths[0]) if widths[0] > 1 else 0

    return max("\t;|,", key=agreement)  # in a tie, commas are the likeliest to be part of the text


def _no_header(first_line: str, rows: Sequence[Sequence[str]], asked: Columns, is_table: bool) -> str:
    problem = f"no header names a column {asked.text or ' or '.join(names.TEXT_COLUMNS)}"
    if not is_table:
        problem = f"its lines have tabs, but {problem}"
    width = len(rows[0])
    sample = [("", {str(number): cell for number, cell in enumerate(row[:width], 1)}) for row in rows]
    numbered = guess_columns(sample) or Columns("1")
    named = Columns(*(number and normalize(rows[0][int(number) - 1]) for number in numbered))
    could_be_header = all(0 < len(name) <= _MAX_NAME_LENGTH for name in named if name is not None)
    naming = f", as in `{named.flags()}`" if could_be_header and len(rows) > 1 else ""
    return (
        f"{problem}, and it begins {first_line.strip()[:80]!r}. If that is the header, name the columns{naming}. "
        f"Otherwise add a header, or give their numbers, such as `{numbered.flags()}`"
        + ("" if is_table else ". To train on the whole lines, give `--task lm`")
    )


def _records(lines: Sequence[str], start: int, delimiter: str, *, has_header: bool) -> Iterator[Record]:
    rows = _rows(lines, start, delimiter)
    if has_header:
        header = column_names(next(rows)[1], f"line {start + 1}")
    else:
        header = [str(number) for number, _ in enumerate(next(_rows(lines, start, delimiter))[1], 1)]
    width = max(index for index, name in enumerate(header, 1) if name)
    for number, cells in rows:
        is_header = has_header and width > 1 and normalize(cells[0] if cells else "") == header[0]
        if not "".join(cells).strip() or (is_header and list(map(normalize, cells)) == header):
            continue
        if "".join(cells[width:]).strip():
            raise ValueError(
                f"line {number} has {len(cells)} fields and the {'header' if has_header else 'first line'} has "
                f"{width}: put double quotes around a text that contains {delimiter!r}"
            )
        padded = zip(header, cells + [""] * width, strict=False)
        yield f"line {number}", {name: cell.strip() for name, cell in padded if name}


def _rows(lines: Sequence[str], start: int, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    body = lines[start:]
    tabs = body[0].count("\t")
    if delimiter == "\t" and tabs and all(line.count("\t") == tabs for line in body if line.strip()):
        # Many TSV files use no quoting, so a quote that opens a text must not swallow the following lines.
        for number, line in enumerate(body, start + 1):
            yield number, _cells(line, delimiter)
        return
    trimmed = (re.sub(r'" +$', '"', line) for line in body)
    reader = csv.reader(trimmed, delimiter=delimiter, skipinitialspace=True, strict=True)
    number = start + 1
    try:
        for cells in reader:
            yield number, cells
            number = start + reader.line_num + 1
    except csv.Error as error:
        raise ValueError(
            f"line {number} has a misplaced quote ({error}): quote the whole field, and double the quotes inside it"
        ) from error


def _unquote(cell: str) -> str:
    is_quoted = len(cell) > 1 and cell[0] == cell[-1] == '"' and '"' not in cell[1:-1].replace('""', "")
    return cell[1:-1].replace('""', '"') if is_quoted else cell
