"""Finds the header and delimiter of CSV, TSV and text files, and splits them into rows."""

import csv
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from wavelet.jobs.data import names, tagged
from wavelet.jobs.data.decoding import DataSize
from wavelet.jobs.data.image_files import is_image
from wavelet.jobs.data.image_store import ImageStore
from wavelet.jobs.data.names import Columns, column_name, column_names, normalize
from wavelet.jobs.data.offers import show_and_offer
from wavelet.jobs.data.values import Record, StrippedCell, as_number, spread, warn_of_data
from wavelet.jobs.data.wrapped import RowsIn

_DELIMITERS = "\t,;|"
_HEADER_SEARCH_LINES = 20
_NUM_CONFIRMING_ROWS = 1000  # enough to tell the share of regular rows, and quick to parse
_MAX_HEADER_LENGTH = 2**18
_MAX_NAME_LENGTH = 24  # a longer cell in the first line is more likely a text than a column's name
_MIN_ROWS_TO_COMPARE = 10  # among fewer, any row can stand out by chance
_RARE_SHARE = 0.02  # so at most one in fifty files without a header begins with a row that looks like one


@dataclass(eq=False)
class NoHeader(ValueError):
    """A table has no recognized header.

    Args:
        problem: The start of the message, for a reader that makes other offers.
        records: A sample of the rows, by the names or numbers that an offer should use.
        remedy: The end of the message, with offers for training on texts.
    """

    problem: str
    records: list[Record]
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem}. {self.remedy}"


class Wanted(NamedTuple):
    """What the command-line options say about a file's columns and layout.

    Args:
        columns: The columns that the user has named for each role.
        template_columns: For each field of a template, the names that its column could have.
        whole_lines: Whether a text file is prose even if its lines look like a table's.
        size: The bytes that the data set's files have had so far.
        encoding: The encoding of the text files that are not in UTF-8.
        rows_in: Where the rows are inside a JSON object.
        paragraphs: Whether blank lines divide a text file into examples.
        images: The store for images inside the files, or None unless the model is known to take images.
        keeps_blank_rows: Whether an empty row is a record, so that predictions line up with their inputs.
        keeps_ids: Whether numbers in JSON remember their spelling, which takes time and memory.
        needed: The names of all columns that could become part of an example, whether or not a file has them.
        ignored: The columns of ``--ignore-column``.
    """

    columns: Columns
    template_columns: Sequence[Sequence[str]]
    whole_lines: bool
    size: DataSize
    encoding: str | None = None
    rows_in: RowsIn | None = None
    paragraphs: bool = False
    images: ImageStore | None = None
    keeps_blank_rows: bool = False
    keeps_ids: bool = False
    needed: Collection[str] = ()
    ignored: Collection[str] = ()

    def of_any_columns(self) -> Wanted:
        """Return the same without the columns that the options name."""
        return self._replace(columns=Columns(), template_columns=(), needed=("text",))

    def groups(self) -> list[Sequence[str]]:
        """Return groups of alternative column names. A header must have one name from each group."""
        return [*((name,) for name in self.columns.names()), *self.template_columns]

    def is_numbered(self) -> bool:
        """Whether the options give columns by their numbers."""
        return bool(self.groups()) and all(group[0].isdecimal() for group in self.groups())


def table_records(lines: Sequence[str], suffix: str, wanted: Wanted) -> Iterator[Record] | None:
    """Return each row's place and values, or None for prose. Without a header, the columns are named 1, 2 and so on.

    ``suffix`` is the file's extension, such as ``".csv"``.
    """
    csv.field_size_limit(2**31 - 1)  # a document can be longer than the default of 128 KiB
    is_table, groups, is_numbered = suffix in (".csv", ".tsv"), wanted.groups(), wanted.is_numbered()
    filled = [line for line in lines if line.strip()]
    has_tabs = sum("\t" in line.strip() for line in filled) >= tagged.MOST_LINES * len(filled)
    if header := _known_header(lines, wanted, is_table=is_table, has_tabs=has_tabs):
        _warn_of_doubtful_header(lines, *header, is_table=is_table, is_for_predictions=wanted.keeps_blank_rows)
        return _records(lines, *header, wanted, has_header=True)
    if wanted.images and (listed := _image_list(lines, wanted)):
        return listed

    if suffix != ".md" and not (is_numbered or wanted.whole_lines or wanted.images):
        tagged.check_words_have_no_tags(lines, could_be_prose=not is_table)
    may_have_labels = suffix == ".txt" and not has_tabs and (is_numbered or not wanted.whole_lines)
    labelled = tagged.pattern_of_labels(filled) if may_have_labels else None
    if not (is_table or is_numbered or labelled or (has_tabs and not wanted.whole_lines)):
        return None
    delimiter = "\t" if has_tabs else _delimiter(filled[:_HEADER_SEARCH_LINES])
    start = lines.index(filled[0])
    rows = _filled_rows(lines, start, delimiter, is_table=is_table)
    rows, first_rows = list(spread(rows)), rows[:_HEADER_SEARCH_LINES]
    has_commas_of_prose = labelled not in tagged.DELIMITED and delimiter == "," and not re.search(r",\S", filled[0])
    if labelled and (has_commas_of_prose or not _is_regular(rows)):  # its texts hold the delimiter without quotes
        if is_numbered or wanted.images:
            return tagged.labelled_lines(lines, labelled)
        raise tagged.has_labels(lines, labelled)
    if is_numbered and is_table and has_commas_of_prose and len(groups) == 1 and len(set(map(len, rows))) > 1:
        raise ValueError("its rows differ in their numbers of commas: put double quotes around a text that has one")
    if is_numbered:
        numbers = [cell for cell in rows[0] if cell]  # pandas writes 0, 1 and so on for columns without names
        counts = len(numbers) > 1 and any(numbers == [str(n + base) for n in range(len(numbers))] for base in (0, 1))
        records = _records(lines, start, delimiter, wanted, has_header=counts)
        if _begins_with_header(first_rows):
            next(records)
            warn_of_data(f"The line {filled[0].strip()[:80]!r} is taken for a header, and left out.")
        elif not counts and _stands_out(rows):
            offer = show_and_offer(_by_first_row(rows), None)
            problem = f"its first line, {filled[0].strip()[:80]!r}, seems to be a header"
            raise NoHeader(problem, _by_first_row(rows), f"{offer}. If it is an example, add a header above it")
        return records
    if _begins_with_header(first_rows):
        return _records(lines, start, delimiter, wanted, has_header=True)
    missing = " and ".join(group[-1] for group in groups)
    problem = f"no header has the columns {missing}" if groups else "the names of its columns are not recognized"
    if not is_table:
        problem = f"its lines {'have tabs' if has_tabs else 'seem to have labels'}, but {problem}"
    raise _no_header(rows, problem, could_be_prose=not is_table)


def _filled_rows(lines: Sequence[str], start: int, delimiter: str, *, is_table: bool) -> list[list[str]]:
    """Return the cells of each row that is not blank. In a table, a row can have several lines."""
    if is_table:
        with suppress(ValueError):  # A misplaced quote matters only once the columns are known.
            if rows := [cells for _, cells in _rows(lines, start, delimiter) if "".join(cells).strip()]:
                return [[cell.strip() for cell in row] for row in rows]
    return [[cell.strip() for cell in _cells(line, delimiter)] for line in lines if line.strip()]


def _image_list(lines: Sequence[str], wanted: Wanted) -> Iterator[Record] | None:
    """Read lines such as ``cat/1.jpg 0``, or a table whose first line has no image and whose second line has one."""
    filled = {number: line.strip() for number, line in enumerate(lines, 1) if line.strip()}
    first_lines = list(filled.values())[:_HEADER_SEARCH_LINES]
    delimiter = _delimiter(first_lines)
    rows = [_cells(line, delimiter) for line in first_lines]
    if (
        len(rows) > 1
        and not wanted.is_numbered()
        and any(map(is_image, rows[1]))
        and not any(map(_is_no_name, rows[0]))
    ):
        is_name = not any("." in cell for cell in rows[0])  # Otherwise it may be a file in an unknown format.
        return _records(lines, min(filled) - 1, delimiter, wanted, has_header=True) if is_name else None
    words = {number: line.rsplit(maxsplit=1) for number, line in filled.items()}
    if len(rows[0]) == 1 and all(len(pair) == 2 and is_image(pair[0]) for pair in words.values()):
        return ((f"line {number}", {"1": image, "2": label}) for number, (image, label) in words.items())
    return None


def _known_header(lines: Sequence[str], wanted: Wanted, *, is_table: bool, has_tabs: bool) -> tuple[int, str] | None:
    """The index and delimiter of a line that has the wanted columns, or recognized ones."""
    asked, groups, is_numbered = wanted.columns, wanted.groups(), wanted.is_numbered()
    if (wanted.template_columns or (wanted.images and groups)) and not is_numbered:
        is_enough = is_table or has_tabs or len(groups) > 1
        headers: Iterable[Sequence[Sequence[str]]] = [groups] if is_enough else []
    else:
        headers = _headers(Columns() if is_numbered else asked, alone=is_table or (has_tabs and bool(asked.text)))
    is_named = len(groups) > 1 and not (is_numbered or wanted.whole_lines)
    for names_wanted in headers:
        is_one_guess = names_wanted == [names.TEXT_COLUMNS]
        for index, delimiter in _lines_with(lines, names_wanted):
            if is_one_guess and _continues_a_table(lines, index, delimiter):
                continue
            if is_named or _heads_rows(lines, index, delimiter, is_table=is_table):
                return index, delimiter
    header = next(_lines_with(lines, [names.CHAT_COLUMNS]), None) if is_table and not groups else None
    if header and "[" in "".join(lines[header[0] + 1 : header[0] + _HEADER_SEARCH_LINES]):  # else it is a class label
        return header
    return None


def _is_regular(rows: Sequence[Sequence[str]]) -> bool:
    """Whether these are the rows of a table, of which a few may lack their last cells."""
    widths = list(map(len, rows))
    return 1 < widths[0] == max(widths) and widths.count(widths[0]) >= tagged.MOST_LINES * len(widths)


def _begins_with_header(rows: Sequence[Sequence[str]]) -> bool:
    """Whether the first row has no number or image file, although a column has nothing else below it."""
    first, *body = rows
    if len(body) < 2 or any(map(_is_no_name, first)):  # one number may be a class like any other
        return False
    return any(
        name and all(index < len(row) and _is_no_name(row[index]) for row in body) for index, name in enumerate(first)
    )


def _is_no_name(cell: str) -> bool:
    return as_number(cell) is not None or is_image(cell)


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


def _lines_with(lines: Sequence[str], wanted: Sequence[Sequence[str]]) -> Iterator[tuple[int, str]]:
    """Yield the index and delimiter of each early line that has a name from each of the `wanted` groups."""
    for index, line in enumerate(lines[:_HEADER_SEARCH_LINES]):
        if len(line) <= _MAX_HEADER_LENGTH:
            for delimiter in sorted(_DELIMITERS, key=line.count, reverse=True):
                cells = set(map(normalize, _cells(line, delimiter, lines[index + 1 : _HEADER_SEARCH_LINES])))
                if all(cells.intersection(group) for group in wanted):
                    yield index, delimiter
                    break


def _continues_a_table(lines: Sequence[str], index: int, delimiter: str) -> bool:
    """Whether all lines above fill as many cells as this one, as they do above the row ``Is it late?,question``."""
    widths = {sum(bool(cell.strip()) for cell in _cells(line, delimiter)) for line in lines[: index + 1]}
    return index > 0 and len(widths) == 1 and min(widths) > 1


def _heads_rows(lines: Sequence[str], index: int, delimiter: str, *, is_table: bool) -> bool:
    """Whether a line with the names of columns is a header, and not a text such as ``Question, answer, repeat``."""
    width, is_spaced = len(_cells(lines[index], delimiter)), _is_spaced(lines[index], delimiter)
    num_above = sum(bool(line.strip()) for line in lines[:index])
    if width == 1 or (not num_above and (is_table or not is_spaced)):
        return True
    below = csv.reader(lines[index + 1 :], delimiter=delimiter, skipinitialspace=True)
    widths = [len(row) for row in islice(below, _NUM_CONFIRMING_ROWS) if "".join(row).strip()]
    if is_spaced:
        return widths.count(width) >= tagged.MOST_LINES * len(widths) and len(widths) > (0 if is_table else num_above)
    return is_table or widths.count(1) < len(widths) / 2


def _is_spaced(line: str, delimiter: str) -> bool:
    """Whether a space follows the delimiter, as in prose."""
    return delimiter != "\t" and f"{delimiter} " in line.strip()


def _warn_of_doubtful_header(
    lines: Sequence[str], index: int, delimiter: str, *, is_table: bool, is_for_predictions: bool
) -> None:
    """Warn if the header could be a text after all. Predictions must line up with their inputs, so any doubt counts."""
    has_lines_above = bool("".join(lines[:index]).strip())
    has_one_column = delimiter not in lines[index]
    consequences = []
    if has_lines_above and (is_for_predictions or has_one_column):
        consequences.append("the lines above it are left out")
    if is_for_predictions and not is_table and (has_lines_above or _is_spaced(lines[index], delimiter)):
        consequences.append(f"the lines below it are divided at each {delimiter!r}")
    if consequences:
        warn_of_data(f"Line {index + 1} is taken for the header, so {' and '.join(consequences)}.")


def _cells(line: str, delimiter: str, below: Sequence[str] = ()) -> list[str]:
    """Split a line. A quoted cell may continue in the lines ``below``."""
    if delimiter == "\t":
        return [_unquote(cell) for cell in line.removesuffix("\n").split("\t")]
    return next(csv.reader([line, *below], delimiter=delimiter, skipinitialspace=True))


def _delimiter(lines: Sequence[str]) -> str:
    """The delimiter that divides the most lines into as many fields as the first."""

    def agreement(delimiter: str) -> int:
        width = len(_cells(lines[0], delimiter, lines[1:]))
        return 1 + sum(len(_cells(line, delimiter)) == width for line in lines[1:]) if width > 1 else 0

    return max("\t;|,", key=agreement)  # in a tie, commas are the likeliest to be part of the text


def _no_header(rows: Sequence[Sequence[str]], problem: str, *, could_be_prose: bool) -> NoHeader:
    """Return the error for a table without a recognized header.

    It suggests the first row as the header if that is plausible, and the columns' numbers in any case.
    """
    first, *body = (row for row in rows if len(row) == len(rows[0]))
    numbered = [("", {str(number): cell for number, cell in enumerate(row, 1)}) for row in (first, *body)]
    is_like_data = any(cell == row[index] for row in body for index, cell in enumerate(first) if cell)
    prose = f". {tagged.OR_WHOLE_LINES}" if could_be_prose else ""
    task = "classification" if could_be_prose else None
    could_be_names = bool(body) and all(len(cell) <= _MAX_NAME_LENGTH and not _is_no_name(cell) for cell in first)
    stands_out, named = _stands_out(rows), _by_first_row(rows)
    if stands_out or (could_be_names and not is_like_data):
        by_numbers = "" if stands_out else ". If the first line is no header, use the columns' numbers, such as {1}"
        return NoHeader(problem, named, f"{show_and_offer(named, task)}{by_numbers}{prose}")
    problem += ", so add a header or use the columns' numbers"
    by_names = f". If the first line is a header, use its names, such as {{{first[0]}}}" if could_be_names else ""
    return NoHeader(problem, numbered, f"{show_and_offer(numbered, task)}{by_names}{prose}")


def _by_first_row(rows: Sequence[Sequence[str]]) -> list[Record]:
    first, *body = rows
    return [("", {column_name(name): cell for name, cell in zip(first, row, strict=False) if name}) for row in body]


def _stands_out(rows: Sequence[Sequence[str]]) -> bool:
    """Whether the first row is unlike the others: it has a bare name above texts, or the only class that is unique."""
    first, *body = (row for row in rows if len(row) == len(rows[0]))
    if len(body) < _MIN_ROWS_TO_COMPARE or any(map(_is_no_name, first)):
        return False
    counts = [Counter(cell.casefold() for cell in cells if cell) for cells in zip(*body, strict=True)]
    columns = [(name, count) for name, count in zip(first, counts, strict=True) if count]
    if not all(name for name, _ in columns[1:]):  # as in a title. Only an index, which comes first, may lack a name.
        return False
    if any(name and name.casefold() not in count and min(count.values()) > 2 for name, count in columns):
        return True
    are_names = all(map(_is_bare_name, filter(None, first)))
    return are_names and sum(all(map(_is_bare_name, filter(None, row))) for row in body) <= _RARE_SHARE * len(body)


def _is_bare_name(cell: str) -> bool:
    return len(cell) <= _MAX_NAME_LENGTH and bool(re.fullmatch(r"[\w-]+( [\w-]+)?", cell))


def _records(lines: Sequence[str], start: int, delimiter: str, wanted: Wanted, *, has_header: bool) -> Iterator[Record]:
    rows = _rows(lines, start, delimiter)
    if has_header:
        first, *others = next(rows)[1]
        index_name = "Unnamed: 0" if wanted.keeps_ids else ""  # as pandas calls it, so that --id-column can name it
        header = column_names([first or index_name, *others], f"line {start + 1}", wanted.needed)
    else:
        header = [str(number) for number, _ in enumerate(next(_rows(lines, start, delimiter))[1], 1)]
    width = max(index for index, name in enumerate(header, 1) if name)
    for number, cells in rows:
        is_header = has_header and width > 1 and normalize(cells[0] if cells else "") == header[0]
        is_row = bool("".join(cells).strip()) or (wanted.keeps_blank_rows and (width == 1 or len(cells) > 1))
        if not is_row or (is_header and list(map(normalize, cells)) == header):
            continue
        if "".join(cells[width:]).strip():
            raise ValueError(
                f"line {number} has {len(cells)} fields and the {'header' if has_header else 'first line'} has "
                f"{width}: put double quotes around a text that contains {delimiter!r}"
            )
        padded = zip(header, cells + [""] * width, strict=False)
        yield f"line {number}", {name: _stripped(cell) for name, cell in padded if name}


def _stripped(cell: str) -> str:
    if len(text := cell.strip()) == len(cell):
        return cell
    stripped = StrippedCell(text)
    stripped.written = cell
    return stripped


def _rows(lines: Sequence[str], start: int, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    body = list(lines[start:])
    tabs = body[0].count("\t")
    if delimiter == "\t" and tabs and all(line.count("\t") == tabs for line in body if line.strip()):
        # Many TSV files use no quoting, so a quote that opens a text must not swallow the following lines.
        for number, line in enumerate(body, start + 1):
            yield number, _cells(line, delimiter)
        return
    padded_quote = re.compile(rf'(^|{re.escape(delimiter)}) +"')  # Without such padding, an id keeps its spaces.
    is_padded = _is_spaced(body[0], delimiter) or any(padded_quote.search(line) for line in body if ' "' in line)
    position = 0
    while position < len(body):
        first, following = position, map(body.__getitem__, range(position, len(body)))
        reader = csv.reader(following, delimiter=delimiter, skipinitialspace=is_padded, strict=True)
        try:
            for cells in reader:
                yield start + position + 1, cells
                position = first + reader.line_num
        except csv.Error as error:
            # Only the reader knows that this quote closes its cell. After any other, the spaces belong to the text.
            last = first + reader.line_num - 1
            body[last], num_trimmed = re.subn(r'" +$', '"', body[last])
            if not num_trimmed:
                raise ValueError(
                    f"line {start + position + 1} has a misplaced quote ({error}): quote the whole field, and double "
                    "the quotes inside it"
                ) from error


def _unquote(cell: str) -> str:
    text = cell.strip()
    is_quoted = len(text) > 1 and text[0] == text[-1] == '"' and '"' not in text[1:-1].replace('""', "")
    return text[1:-1].replace('""', '"') if is_quoted else cell
