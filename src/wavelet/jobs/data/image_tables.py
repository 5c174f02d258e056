"""Finds the images that a table lists by their file names."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data import names
from wavelet.jobs.data.image_files import are_image_names
from wavelet.jobs.data.names import as_written
from wavelet.jobs.data.values import Record, columns_of, filled, strings_in

_TEXT_NAMES = frozenset(
    {*names.TEXT_COLUMNS, *names.PROMPT_COLUMNS, *names.CHAT_COLUMNS, *(first for first, _ in names.PAIRS), "contents"}
)


def lists_images(records: Sequence[Record]) -> bool:
    """Whether any column holds the names of image files."""
    return any(are_image_names(filled(records, name)) for name in columns_of(records))


def image_column(records: Sequence[Record], present: Sequence[str]) -> str | None:
    """Return the column of image file names, or None if there is none or a column is named like a text column.

    Raises:
        ValueError: Several columns name images, or a column holds the images themselves.
    """
    if _TEXT_NAMES.intersection(present):
        return None
    for name in present:
        if any(isinstance(value, dict) and isinstance(value.get("bytes"), bytes) for value in filled(records, name)):
            raise ValueError(
                f"{name} holds images or other files themselves, which the command does not read: save the images "
                "into a folder for each class, or load them in a job file"
            )
    found = [name for name in present if are_image_names(filled(records, name))]
    if len(found) > 1:
        raise ValueError(
            f"both {found[0]} and {found[1]} name images, and the model takes one: give "
            f"`--ignore-column {quoted(as_written(found[1]))}`, or the same for the other"
        )
    return next(iter(found), None)


def image_paths(records: Sequence[Record], column: str, tables: Collection[Path]) -> list[Path]:
    """Return the paths of the images that `column` lists.

    Relative names are resolved in whichever folder has most of them: the table's folder, its subfolder that is named
    after the table or ``images``, or the working directory.

    Raises:
        ValueError: The tables are in different folders, or none of the images is found.
    """
    table, *others = tables
    if any(other.parent != table.parent for other in others):
        raise ValueError("its tables list images in several folders: give one table, or put them into one folder")
    listed = [Path(name.replace("\\", "/")) for name in strings_in(records, column)]  # as Windows may have written them
    folders = table.parent, table.parent / table.name.partition(".")[0], table.parent / "images", Path()
    counts = {folder: sum((folder / name).is_file() for name in listed) for folder in folders}
    folder = max(counts, key=counts.__getitem__)
    if not counts[folder]:
        raise ValueError(
            f"it lists images, but {records[0][0]} names {table.parent / listed[0]}, which is not there, and no "
            "other one is: put the table beside the images, or write their whole paths. To train on a column of texts "
            "instead, name it with --text-column"
        )
    return [folder / name for name in listed]
