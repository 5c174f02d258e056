"""Format versions of checkpoint folders, profiles and plans, and the version check for all stored formats.

Version 1 of a profile or a plan has one path through the model, in "calls", and version 2 has several, in "paths".
Neither states its number. From version 3 on it is in "format_version".
"""

from collections.abc import Mapping
from typing import Any

from wavelet._version import __version__

CHECKPOINT_VERSION = 1
"""The version of a checkpoint folder. An engine's state inside it has a version of its own."""
DOCUMENT_VERSION = 3


class NewerFormatError(ValueError):
    """A newer Wavelet wrote the data. It is not damaged, so it must be neither skipped nor replaced."""


def refuse_newer(what: str, found: object, supported: int) -> None:
    """Raise a `NewerFormatError` that names ``what`` if its version is above the supported one.

    ``found`` is the format version that was read. A value that is not an integer is not refused here.
    """
    if isinstance(found, int) and found > supported:
        raise NewerFormatError(
            f"{what} has format version {found}, and Wavelet {__version__} reads versions up to {supported}: "
            "upgrade Wavelet to open it."
        )


def versioned(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``fields`` with the current version number."""
    return {"format_version": DOCUMENT_VERSION, **fields}


def upgrade_document(fields: Mapping[str, Any], kind: str) -> dict[str, Any]:
    """Upgrade the stored fields of a profile or a plan, and drop the version number. ``kind`` is the class's name.

    Raises:
        NewerFormatError: A newer Wavelet wrote the fields.
    """
    values = dict(fields)
    version = values.pop("format_version", DOCUMENT_VERSION)
    if not isinstance(version, int) or version < 1:
        raise ValueError(f"'format_version' is {version!r}")
    refuse_newer(f"the {kind}", version, DOCUMENT_VERSION)
    if kind == "Profile" and "calls" in values:
        calls = values.pop("calls")
        values.setdefault("paths", [calls] if calls else [])
    return values
