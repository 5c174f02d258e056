"""Adapts text to the user's terminal: escapes, shell quoting, and ASCII for symbols that it cannot show."""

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
_CONTROLLING = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, those that break or reorder a line, and halves of characters. Joiners such as U+200C are part of
ordinary words."""


def printable(text: str) -> str:
    """Escape the characters with which a file's name or contents could control a terminal."""
    return _CONTROLLING.sub(lambda match: repr(match[0])[1:-1], text)


def quoted(word: str) -> str:
    """Return one argument of a command as the user must type it. Windows' cmd.exe would keep single quotes."""
    if sys.platform == "win32":
        return word if _PLAIN_ON_WINDOWS.fullmatch(word) else _in_double_quotes(word)
    if _CONTROLLING.search(word):  # Only in these quotes does a shell turn escapes back into their bytes.
        return "$'" + _CONTROLLING.sub(_as_escaped_bytes, word.replace("\\", r"\\").replace("'", r"\'")) + "'"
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


def _as_escaped_bytes(match: re.Match[str]) -> str:
    is_byte_of_name = "\udc80" <= match[0] <= "\udcff"  # as Python holds a file's name that is not UTF-8
    contents = match[0].encode(errors="surrogateescape" if is_byte_of_name else "surrogatepass")
    return "".join(rf"\x{byte:02x}" for byte in contents)


def _in_double_quotes(word: str) -> str:
    """Quote a word for Windows.

    Backslashes are doubled only before a quote. A doubled quote, unlike an escaped one, suits both cmd.exe and
    PowerShell. Where PowerShell would run a part of the word, it gets that shell's escapes, which cmd.exe passes on.
    """
    if re.search(r"\$\(|[`“”„]", word):
        word = re.sub(r"[$`“”„]", r"`\g<0>", word)
    escaped = re.sub(r'(\\+)(?="|\Z)', r"\1\1", word).replace('"', '""')
    return f'"{escaped}"'


def _replace(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    lookalikes = with_ascii_symbols(error.object[error.start : error.end])
    return lookalikes.encode("ascii", "backslashreplace").decode(), error.end
