"""Reads data files as text, and keeps a data set within the size limits."""

import gzip
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from io import BufferedIOBase
from pathlib import Path

from wavelet._utils.text.files import decode

MAX_EXAMPLE_BYTES = 16 * 2**20
MAX_DATA_BYTES = 2**30
COLUMNAR = (".parquet", ".arrow")


class DataSize:
    """Counts the uncompressed bytes of all files of a data set: text files as a whole, and others by their columns."""

    def __init__(self) -> None:
        self.total = 0
        self.by_column = Counter[str]()
        self._counted: set[Path] = set()

    def add_files(self, files: Iterable[Path]) -> None:
        """Count the text files without keeping their contents, so that a refusal comes before any is parsed."""
        for path in files:
            if path.suffix.lower() not in COLUMNAR and path not in self._counted and path.is_file():
                self._counted.add(path)
                with opened(path) as file:  # Seeking in a gzip file decompresses it, up to its end.
                    self.total += file.seek(MAX_DATA_BYTES + 1) if _is_gzip(path) else path.stat().st_size
                if self.total > MAX_DATA_BYTES:
                    raise too_large(path.name if len(self._counted) > 1 else None)


@contextmanager
def opened(path: Path) -> Iterator[BufferedIOBase]:
    """Open a file for its uncompressed bytes. A damaged gzip file raises a ValueError."""
    try:
        with gzip.open(path) if _is_gzip(path) else path.open("rb") as file:
            yield file
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise ValueError(f"{path.name} is not a complete gzip file ({error}): download or compress it again") from error


def read_text(path: Path, encoding: str | None) -> str:
    """Return a file's text with ``\\n`` line endings, or raise a ValueError. ``encoding`` is that of ``--encoding``."""
    with opened(path) as file:
        contents = file.read(MAX_DATA_BYTES + 1)  # `DataSize` cannot measure a pipe.
    if len(contents) > MAX_DATA_BYTES:
        raise too_large()
    try:
        text = decode(contents, encoding)
    except UnicodeError as error:
        remedy = "name the file's encoding with --encoding, such as windows-1252, windows-1251, gbk or utf-16le"
        raise ValueError(f"{error}: {remedy}, or save it as UTF-8") from error
    # Joined files have a byte order mark at each seam, and Windows' copy ends them with Ctrl-Z.
    return text.replace("\ufeff", "").removesuffix("\x1a").replace("\r\n", "\n").replace("\r", "\n")


def too_long(place: str) -> ValueError:
    """The error for an example beyond `MAX_EXAMPLE_BYTES`."""
    return ValueError(
        f"{place} is longer than the limit of {MAX_EXAMPLE_BYTES >> 20} MiB: split it into several examples"
    )


def too_large(place: str | None = None) -> ValueError:
    """The error for data that exceeds `MAX_DATA_BYTES`, at `place` if that is known."""
    where = f" at {place}" if place else ""
    return ValueError(f"it exceeds the limit of {MAX_DATA_BYTES >> 20:,} MiB{where}: give a part of it")


def _is_gzip(path: Path) -> bool:
    return path.suffix.lower() == ".gz"
