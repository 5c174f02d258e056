"""Writes result files atomically, and checks before the work starts that they can be written."""

import json
import math
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from wavelet._utils.termination import exiting_on_termination


class OutputFile:
    """A file that will be written at the end of some work.

    Raises:
        ValueError: The folder does not exist or cannot be written. Or `path` is an invalid name, a folder, a device or
            a pipe, or an existing file without `force`.
    """

    def __init__(self, path: Path, *, force: bool = False) -> None:
        path = Path(os.path.realpath(path)) if os.path.islink(path) else path  # noqa: PTH114  # where a link leads
        folder = path.parent
        if not folder.is_dir():
            raise ValueError(f"{path}: there is no folder {folder}")
        if os.path.isdir(path):  # noqa: PTH112  # that of Path raises for names that are too long
            raise ValueError(f"{path} is a folder, not a file")
        exists = os.path.exists(path)  # noqa: PTH110
        if exists and not path.is_file():
            raise ValueError(f"{path} is a device or a pipe, not a file")
        if exists and not force:
            raise ValueError(f"{path} exists; add --force to overwrite it")
        self.path = path
        part = self._part()
        try:
            part.touch()
            part.unlink()
        except OSError as error:
            raise ValueError(f"{path}: the folder {folder} cannot be written ({error.strerror})") from error

    def write_text(self, text: str) -> None:
        """Write text as UTF-8. Characters that it cannot encode, as in some file names, become JSON's escapes."""
        self.write_with(lambda part: part.write_text(text, encoding="utf-8", errors="backslashreplace"))

    def write_with(self, write: Callable[[Path], object]) -> None:
        """Let ``write`` fill a temporary file, then rename it to `path`, so that a reader never sees half a file."""
        part = self._part()
        with exiting_on_termination():
            try:
                write(part)
                part.replace(self.path)
            finally:
                part.unlink(missing_ok=True)

    def _part(self) -> Path:
        """Return the path of the temporary file, which lies beside the final file."""
        return self.path.with_name(f".{self.path.name}.{os.getpid()}")


SCHEMA_VERSION = 1


class JsonFile(OutputFile):
    """A file that will hold one JSON object, with `schema_version` as its first field."""

    def write(self, fields: Mapping[str, Any]) -> None:
        """Write all at once. NaN and infinity become null."""
        document = finite({"schema_version": SCHEMA_VERSION, **fields})
        self.write_text(json.dumps(document, indent=1, ensure_ascii=False, allow_nan=False) + "\n")


def finite(value: Any) -> Any:
    """`value` with every NaN and infinity, which JSON does not have, replaced by None."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, Mapping):
        return {key: finite(entry) for key, entry in value.items()}
    if isinstance(value, (list, tuple)):
        return [finite(entry) for entry in value]
    return value
