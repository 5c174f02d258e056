"""Reads a file as text within the size limits, whatever its compression, encoding and line endings."""

from __future__ import annotations

import codecs
import gzip
import re
import zlib
from pathlib import Path

from wavelet.jobs.data.values import warn_of_data

MAX_LINE_BYTES = 16 * 2**20
MAX_FILE_BYTES = 2**30

_ARRAY = re.compile(rb"[\s\0\xef\xbb\xbf\xfe\xff]*\[")  # after a byte order mark, in any encoding


def read_text(path: Path, *, is_json: bool, wraps_rows: bool = False) -> str:
    """Return a file's text with ``\\n`` line endings.

    The limit on a line's length does not apply to a JSON array, or if `wraps_rows` says that one object holds all rows.

    Raises:
        ValueError: The file exceeds a limit, or is not text.
    """
    try:
        raw = _read_bytes(path, is_json, wraps_rows)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise ValueError(f"it is not a complete gzip file ({error}): download or compress it again") from error
    return _decode(raw, path).replace("\r\n", "\n").replace("\r", "\n")


def too_long(place: str, *, may_wrap_rows: bool = False) -> ValueError:
    """The error for an example beyond `MAX_LINE_BYTES`."""
    remedy = "split it into several examples" + (", or name its list of rows with --rows-in" if may_wrap_rows else "")
    return ValueError(f"{place} is longer than the limit of {MAX_LINE_BYTES >> 20} MiB: {remedy}")


def too_large(place: str | None = None) -> ValueError:
    """The error for a file that exceeds `MAX_FILE_BYTES`, at `place` if that is known."""
    where = f" at {place}" if place else ""
    return ValueError(f"it exceeds the limit of {MAX_FILE_BYTES >> 20:,} MiB{where}: give a part of it")


def _read_bytes(path: Path, is_json: bool, wraps_rows: bool) -> bytearray:
    if path.stat().st_size > MAX_FILE_BYTES:
        raise too_large()
    raw, line_start = bytearray(), 0
    with gzip.open(path) if path.suffix.lower() == ".gz" else path.open("rb") as file:
        while chunk := file.read(MAX_LINE_BYTES // 64):  # only a line from an earlier chunk can be too long
            start = len(raw)
            raw += chunk
            ends = [index for end in (b"\n", b"\r") if (index := raw.find(end, start)) >= 0]
            is_long = min(ends, default=len(raw)) - line_start > MAX_LINE_BYTES
            if is_long and not (wraps_rows or (is_json and _ARRAY.match(raw))):
                raise too_long(_line_at(raw, line_start), may_wrap_rows=is_json and line_start == 0)
            if len(raw) > MAX_FILE_BYTES:
                raise too_large(_line_at(raw, MAX_FILE_BYTES))
            if ends:
                line_start = max(raw.rfind(b"\n", start), raw.rfind(b"\r", start)) + 1
    return raw


def _line_at(raw: bytearray, offset: int) -> str:
    num_ends = raw.count(b"\n", 0, offset) or raw.count(b"\r", 0, offset)
    return f"line {num_ends + 1}"


def _decode(raw: bytearray, path: Path) -> str:
    encoding = "utf-8"
    if raw.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        encoding = "utf-32"
    elif raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif raw.count(0) > len(raw) / 4:
        encoding = "utf-16-le" if raw[1::2].count(0) > raw[::2].count(0) else "utf-16-be"
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        line = raw[: error.start].decode(encoding, "replace").count("\n") + 1
        text = raw.decode("cp1252", "replace")
        if encoding != "utf-8" or _is_mostly_utf8(raw) or "\ufffd" in text or "\0" in text:
            raise ValueError(f"line {line} is not valid {encoding.upper()}: save the file as UTF-8 text") from error
        warn_of_data(f"{path}: line {line} is not UTF-8, so the file is read as Windows-1252.")
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ValueError(f"line {line} has a NUL character: save the file as UTF-8 text")
    return text.replace("\ufeff", "").removesuffix("\x1a")


def _is_mostly_utf8(raw: bytearray) -> bool:
    """Whether valid multibyte characters are at least as many as invalid bytes. Windows-1252 has a few by chance."""
    valid = raw.decode("utf-8", "ignore")
    return len(valid) - len(valid.encode("ascii", "ignore")) >= len(raw) - len(valid.encode())
