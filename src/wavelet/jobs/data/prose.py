"""Divides plain text into examples: at its end-of-text markers, into paragraphs, or else into lines.

Each example becomes a record: its location in the file, and a dictionary with its text under the key ``column``.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import groupby

from wavelet.jobs.data.values import Record

BY_LINES = "Each line is one example. For longer ones, put a line <|endoftext|> between them."
BY_PARAGRAPHS = "Each paragraph is one example."
BY_MARKERS = "Each text between end-of-text markers is one example."

_BY_LINES_OF_PARAGRAPHS = "Each line is one example. To take the texts between blank lines, give `--paragraphs`."
BLANK_LINES = re.compile(r"(?<=\n)\s*\n")
_END_TOKEN = r"<\|end_?of_?text\|>"
MARKER = re.compile(rf"^ *(?:</s>|<eo[sd]>|\[eos\]) *$|^ *{_END_TOKEN}|{_END_TOKEN} *$", re.IGNORECASE | re.MULTILINE)
"""Matches an end-of-text marker at the edge of a line. In the middle of a line, a text may only be mentioning it."""


def has_markers(lines: Sequence[str]) -> bool:
    """Whether end-of-text markers divide the text, other than with one marker on every line or only at the end."""
    num_marked = sum(bool(MARKER.search(line)) for line in lines if "<" in line or "[" in line)
    is_only_at_end = num_marked == 1 and bool(MARKER.search(next(filter(str.strip, reversed(lines)))))
    return 0 < num_marked < sum(not line.isspace() for line in lines) and not is_only_at_end


def note_on_lines(lines: Sequence[str]) -> str:
    """Return the note that each line is an example. It suggests ``--paragraphs`` for multi-line paragraphs."""
    runs = (len(list(run)) for is_blank, run in groupby(lines, str.isspace) if not is_blank)
    return _BY_LINES_OF_PARAGRAPHS if sum(length > 1 for length in runs) > 1 else BY_LINES


def texts_between(divider: re.Pattern[str], text: str, column: str) -> Iterator[Record]:
    """Return the texts between each `MARKER`, or between `BLANK_LINES`."""
    line, start = 1, 0
    for end, next_start in [*(match.span() for match in divider.finditer(text)), (len(text), len(text))]:
        part, place = text[start:end], f"the text from line {line}"
        if part.strip():
            yield place, {column: "\n".join(map(str.rstrip, part.split("\n")))}
        line += text.count("\n", start, next_start)
        start = next_start


def single_lines(lines: Sequence[str], column: str, *, keeps_blank: bool = False) -> Iterator[Record]:
    """Return the lines, by default without the blank ones."""
    return ((f"line {number}", {column: line}) for number, line in enumerate(lines, 1) if keeps_blank or line.strip())
