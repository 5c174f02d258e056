"""Reads text files that lie in one folder for each class, with one example in each file."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.jobs.data import decoding
from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.records import FileContents, read_files
from wavelet.jobs.data.sources import suffix_of
from wavelet.jobs.data.tables import Wanted
from wavelet.jobs.data.values import Record, columns_of, printable

_NUM_CLASSES_SHOWN = 3


def read_class_folders(files: Sequence[Path], wanted: Wanted, task: str | None) -> FileContents | None:
    """Return the columns ``text`` and ``label``, or None if the files are laid out in another way.

    Raises:
        ValueError: no option says whether the folders are classes, or only divide a corpus.
    """
    root = Path(os.path.commonpath([file.absolute().parent for file in files]))
    labels = {file: file.absolute().parent.name for file in files if file.absolute().parent != root}
    classes = list(dict.fromkeys(labels.values()))
    has_layout = len(classes) > 1 and len(labels) > len(files) / 2 and all(suffix_of(file) == ".txt" for file in files)
    is_table = any(group[0] not in ("text", "label") for group in wanted.groups())
    if not has_layout or is_table or task not in (None, "classification") or not _is_prose(next(iter(labels))):
        return None
    if task is None and not wanted.columns.label:
        raise ValueError(
            f"its text files lie in folders such as {', '.join(classes[:_NUM_CLASSES_SHOWN])}, which could be classes. "
            "Give `--task classification` to classify each file by its folder, or `--task lm` to train on the lines"
        )
    if beside := [file.name for file in files if file not in labels]:
        warn(
            printable(f"{root}: left out {len(beside)} files beside the classes' folders, first {beside[0]}."),
            DataWarning,
        )
    if sum(file.stat().st_size for file in labels) > decoding.MAX_FILE_BYTES:
        raise decoding.too_large()
    return FileContents([_example(file, label, root) for file, label in labels.items()], {}, {})


def _is_prose(file: Path) -> bool:
    """Whether a file has neither a header nor labels of its own."""
    return columns_of(read_files([file], Wanted(Columns(), (), whole_lines=True)).records) in (["text"], [])


def _example(file: Path, label: str, root: Path) -> Record:
    place = str(file.absolute().relative_to(root))
    try:
        return place, {"text": decoding.read_text(file, is_json=False), "label": label}
    except ValueError as error:
        raise ValueError(f"{place}: {error}") from error
