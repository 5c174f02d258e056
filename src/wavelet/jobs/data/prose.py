"""Divides plain text into examples: at its end-of-text markers, or else into lines."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from wavelet.jobs.data import decoding
from wavelet.jobs.data.values import Record

BY_LINES = "Each line is one example. For longer ones, put a line <|endoftext|> between them."
BY_MARKERS = "Each text between end-of-text markers is one example."

_END_TOKEN = r"<\|end_?of_?text\|>"
_MARKER = re.compile(rf"^ *(?:</s>|<eo[sd]>|\[eos\]) *$|^ *{_END_TOKEN}|{_END_TOKEN} *$", re.IGNORECASE | re.MULTILINE)
"""Inside a line, a text may only be speaking of the marker."""


def has_markers(lines: Sequence[str]) -> bool:
    """Whether markers divide the text otherwise than its lines do."""
    num_marked = sum(bool(_MARKER.search(line)) for line in lines if "<" in line or "[" in line)
    is_only_at_end = num_marked == 1 and bool(_MARKER.search(next(filter(str.strip, reversed(lines)))))
    return 0 < num_marked < sum(not line.isspace() for line in lines) and not is_only_at_end


def marked_texts(text: str, column: str) -> Iterator[Record]:
    """Return the texts between the markers.

    Raises:
        ValueError: one exceeds the limit of an example.
    """
    line = 1
    for part in _MARKER.split(text):
        place = f"the text from line {line}"
        if len(part) > decoding.MAX_LINE_BYTES:
            raise decoding.too_long(place)
        if part.strip():
            yield place, {column: "\n".join(map(str.rstrip, part.split("\n")))}
        line += part.count("\n")


def single_lines(lines: Sequence[str], column: str) -> Iterator[Record]:
    """Return the lines that are not blank."""
    return ((f"line {number}", {column: line}) for number, line in enumerate(lines, 1) if line.strip())
