"""Reads image datasets that have one folder per class, with or without folders for the splits.

For example, the files are ``photos/cat/1.jpg``, or ``photos/train/cat/1.jpg`` and ``photos/val/cat/2.jpg``.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from wavelet._utils.text.warnings import DataWarning, warn
from wavelet.jobs.data.image_files import is_image
from wavelet.jobs.data.names import HELD_OUT, TRAINING
from wavelet.jobs.data.sources import is_beside_data, is_table
from wavelet.jobs.data.values import Record, printable

_LAYOUT = "put the images of each class into a folder of that name, or list them with their labels in a table"


class Splits(NamedTuple):
    """The training and validation folders of a dataset. `others` names unused splits, and is None without splits."""

    training: Path
    validation: Path | None = None
    others: tuple[str, ...] | None = None

    def notes(self, *, is_validated: bool) -> list[str]:
        """Return lines that tell the user which folders are used. `is_validated` says whether `validation` is used."""
        if self.others is None:
            return []
        notes = [f"Training images: {self.training}"]
        if is_validated and self.validation is not None:
            notes.append(f"Validation images: {self.validation}")
        return [*notes, f"Folders left out: {', '.join(self.others)}"] if self.others else notes


def is_image_folder(source: Path) -> bool:
    """Whether most files below a folder are images, and none is a table, which would say what to train on."""
    files = _mostly_images(source)
    return bool(files) and not any(map(is_table, files))


def note_on_table(source: Path) -> str | None:
    """Return a hint for a folder of images that is read through a table which does not list them, or else None."""
    table = next(filter(is_table, _mostly_images(source)), None)
    if table is None:
        return None
    finding = f"{source} holds images, and is read through {table}."
    if len(_folders_with_images(_unwrapped(source))) < 2:
        return f"{finding} To train on the images, it needs a column with their file names, such as 1.jpg."
    return f"{finding} To take its folders as the classes, move that file out."


def splits_of(folder: Path) -> Splits:
    """Find the folders of a dataset's splits. Without splits, the dataset's own folder is the training folder."""
    folder = _unwrapped(folder)
    parts = {part: _unwrapped(part) for part in _folders_with_images(folder)}
    labelled = {part.name: inner for part, inner in parts.items() if _folders_with_images(inner)}
    training = [name for name in labelled if TRAINING.search(name.lower())]
    held_out = [name for name in labelled if HELD_OUT.search(name.lower())]
    # A class of vehicles may be named train too, but then it has no other split beside it.
    has_other_split = any(HELD_OUT.search(part.name.lower()) for part in parts)
    if len(training) != 1 or not has_other_split:
        return Splits(folder)
    validation = min(held_out, key=lambda name: "test" in name.lower(), default=None)
    others = tuple(part.name for part in parts if part.name not in (training[0], validation))
    return Splits(labelled[training[0]], None if validation is None else labelled[validation], others)


def read_classes(folder: Path) -> list[Record]:
    """Return a record with an ``image`` and a ``label`` for each image in the folders of the classes.

    Raises:
        ValueError: The images are not in one folder per class.
    """
    classes = _folders_with_images(folder)
    if not classes:
        raise ValueError(f"the images in {folder} have no classes: {_LAYOUT}")
    _check_not_grouped(classes)
    labels = {
        file: class_folder.name for class_folder in classes for file in _files_below(class_folder) if is_image(file)
    }
    if others := [file for file in _files_below(folder) if file not in labels]:
        count, first = f"{len(others):,} of {len(others) + len(labels):,} files", others[0].relative_to(folder)
        message = f"{folder}: left out {count}, which are not images of a known format in a class, first {first}."
        warn(printable(message), DataWarning)
    return [(str(file), {"image": str(file), "label": label}) for file, label in labels.items()]


def _mostly_images(source: Path) -> list[Path]:
    """Return the files below a folder if most of them are images, and otherwise none."""
    files = _files_below(source) if source.is_dir() else []
    return files if sum(map(is_image, files)) > len(files) / 2 else []


def _entries_of(folder: Path) -> list[Path]:
    """List a folder's entries that may hold data.

    Folders and images are exempt from `is_beside_data`: a class may be named license, and a photo _DSC0001.JPG.
    """
    visible = (path for path in sorted(folder.iterdir()) if not path.name.startswith((".", "__MACOSX")))
    return [path for path in visible if path.is_dir() or is_image(path) or not is_beside_data(path)]


def _files_below(folder: Path) -> list[Path]:
    return [file for path in _entries_of(folder) for file in (_files_below(path) if path.is_dir() else [path])]


def _folders_with_images(folder: Path) -> list[Path]:
    return [path for path in _entries_of(folder) if path.is_dir() and any(map(is_image, _files_below(path)))]


def _unwrapped(folder: Path) -> Path:
    """Descend through folders that only wrap the dataset, as unpacked archives often have them."""
    inner = _folders_with_images(folder)
    is_wrapper = len(inner) == 1 and _folders_with_images(inner[0]) and not any(map(is_image, _entries_of(folder)))
    return _unwrapped(inner[0]) if is_wrapper else folder


def _check_not_grouped(classes: list[Path]) -> None:
    """Raise a ValueError if a folder seems to group classes, as in 2019/cat and 2020/cat, or val/cat beside cat."""
    inside = {
        class_folder.name: {inner.name for inner in _folders_with_images(class_folder)} for class_folder in classes
    }
    for name, names in inside.items():
        if len(names & inside.keys()) > 1:
            raise ValueError(f"{name} lies among the classes, but has folders for them itself: move it elsewhere")
    first, *others = inside.values()
    if len(first) > 1 and others and all(names == first for names in others):
        raise ValueError(
            f"it is not clear whether the classes are folders such as {classes[0].name} or those inside them, such as "
            f"{min(first)}. For the inner ones, give --data for each outer folder. Otherwise move the images up"
        )
