"""Turns the bytes of users' files into text."""

from pathlib import Path

import webencodings

MAX_BYTES = 64 * 2**20
_NUL = "\0"


def is_readable(encoding: str) -> bool:
    """Whether this is a name from the web's Encoding Standard, and its files can be told from UTF-8."""
    found = webencodings.lookup(encoding)
    return found is not None and found.name not in ("iso-2022-jp", "replacement")  # ISO-2022 uses only ASCII bytes.


def decode(contents: bytes, encoding: str | None = None) -> str:
    """Return the text of a file in UTF-8, in what its byte order mark says, or else in ``encoding``.

    UTF-8 comes first, since one ``encoding`` is given for all files of a run, and for the later ones of its model.

    Raises:
        UnicodeError: The file is in none of those. The message names the line.
    """
    try:
        return _decode(contents, "utf-8")
    except UnicodeError:
        if encoding is None:
            raise
    return _decode(contents, encoding)


def _decode(contents: bytes, encoding: str) -> str:
    try:
        text: str = webencodings.decode(contents, encoding, errors="strict")[0]
    except UnicodeDecodeError as error:
        before, used = webencodings.decode(contents[: len(contents) - len(error.object) + error.start], encoding)
        raise UnicodeError(f"line {_line_after(before)} is not {used.name.upper()}") from error
    if _NUL in text:
        line = _line_after(text.partition(_NUL)[0])
        raise UnicodeError(f"line {line} has a NUL character, as binary files, UTF-32 and UTF-16 without its mark do")
    return text


def _line_after(text: str) -> int:
    return (text.count("\n") or text.count("\r")) + 1


def read_text(path: Path) -> str:
    """Read a small file of settings or results.

    Raises:
        ValueError: The file is unreadable, too large or not text. The message starts with its name.
    """
    try:
        with path.open("rb") as file:
            contents = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    if len(contents) > MAX_BYTES:
        raise ValueError(f"{path} is too large: the limit is {MAX_BYTES // 2**20} MiB")
    try:
        return decode(contents)
    except UnicodeError as error:
        raise ValueError(f"{path}: {error}: save the file as UTF-8") from error
