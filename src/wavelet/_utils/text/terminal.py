"""Adapts text to the user's terminal: shell quoting, and ASCII replacements for symbols that it cannot show."""

from __future__ import annotations

import codecs
import io
import re
import shlex
import sys
from collections.abc import Iterable
from typing import TextIO

_LOOKALIKES = str.maketrans({"✓": "+", "✗": "x", "×": "x", "–": "-", "−": "-", "─": "-", "″": '"', "…": "~"})
"""ASCII replacements for the symbols that Wavelet prints. Each is one character, so that tables keep their width."""
_ERROR_HANDLER = "wavelet.lookalikes"
_PLAIN_ON_WINDOWS = re.compile(r"[\w./:\\-]+")
"""Neither cmd.exe nor PowerShell gives these characters a meaning."""


def quoted(word: str) -> str:
    """Return one argument of a command as the user must type it. Windows' cmd.exe would keep single quotes."""
    if sys.platform == "win32":
        return word if _PLAIN_ON_WINDOWS.fullmatch(word) else _in_double_quotes(word)
    return shlex.quote(word)


def command_line(words: Iterable[str]) -> str:
    """Join the words into a command, with each word quoted for the user's shell."""
    return " ".join(map(quoted, words))


def with_ascii_symbols(text: str) -> str:
    """Replace Wavelet's symbols, for text that the user may print in any encoding."""
    return text.translate(_LOOKALIKES)


def tolerate_any_character(stream: TextIO) -> None:
    """Have a stream write a lookalike or an escape for a character that its encoding lacks, and not raise."""
    if isinstance(stream, io.TextIOWrapper):
        codecs.register_error(_ERROR_HANDLER, _replace)
        stream.reconfigure(errors=_ERROR_HANDLER)


def _in_double_quotes(word: str) -> str:
    """Quote a word for Windows.

    Backslashes are doubled only before a quote. A doubled quote, unlike an escaped one, suits both cmd.exe and
    PowerShell.
    """
    escaped = re.sub(r'(\\+)(?="|\Z)', r"\1\1", word).replace('"', '""')
    return f'"{escaped}"'


def _replace(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    lookalikes = with_ascii_symbols(error.object[error.start : error.end])
    return lookalikes.encode("ascii", "backslashreplace").decode(), error.end
