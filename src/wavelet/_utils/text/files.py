"""Reads small text files in UTF-8 or UTF-16, with clear errors for files that are not text."""

from __future__ import annotations

import codecs
from pathlib import Path

MAX_BYTES = 64 * 2**20


def read_text(path: Path) -> str:
    """Read UTF-8 with or without a byte order mark, or UTF-16 with one, which Windows PowerShell writes.

    Raises:
        ValueError: The file is unreadable, too large or not text. The message starts with its name.
    """
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    if len(data) > MAX_BYTES:
        raise ValueError(f"{path} is too large: the limit is {MAX_BYTES // 2**20} MiB")
    try:
        return data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(f"{path} is no text in UTF-8") from error
