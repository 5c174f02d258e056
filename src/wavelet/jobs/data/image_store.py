"""Keeps the images of Parquet and Arrow files on disk, so that each one can be read by itself.

Parquet can only be read in groups of rows, which would be slow for shuffled batches. So the encoded images are copied
to a temporary file, which the system removes however the process ends.
"""

import os
import tempfile
import threading
import weakref
from dataclasses import dataclass
from functools import cached_property
from typing import IO


class ImageStore:
    """A temporary file of encoded images. It exists for as long as one of its images is referenced."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def add(self, contents: bytes, name: str) -> EmbeddedImage:
        """Store an image, which messages will call `name`.

        Raises:
            ValueError: The temporary file cannot be written.
        """
        try:
            with self._lock:
                offset = self._file.seek(0, os.SEEK_END)
                self._file.write(contents)
                self._file.flush()
        except OSError as error:
            raise ValueError(
                f"its images cannot be copied to a temporary file ({error.strerror}): set TMPDIR to a folder with "
                "room for them"
            ) from error
        return EmbeddedImage(name, self, offset, len(contents))

    def read(self, offset: int, num_bytes: int) -> bytes:
        """Return a part of the file."""
        with self._lock:
            self._file.seek(offset)
            return self._file.read(num_bytes)

    @cached_property
    def _file(self) -> IO[bytes]:
        file = tempfile.TemporaryFile()  # noqa: SIM115  # The finalizer closes it.
        weakref.finalize(self, file.close)
        return file


@dataclass(frozen=True, slots=True, repr=False)
class EmbeddedImage:
    """A reference to an image that a table holds in a cell."""

    name: str
    store: ImageStore
    offset: int
    num_bytes: int

    def __repr__(self) -> str:
        return self.name

    def read_bytes(self) -> bytes:
        """Return the encoded image, as the method of a `Path` does."""
        return self.store.read(self.offset, self.num_bytes)
