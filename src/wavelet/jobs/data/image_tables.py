"""Finds the images that a table holds, or lists by their file names."""

import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data import names
from wavelet.jobs.data.image_files import ImageSource, are_image_names
from wavelet.jobs.data.image_offers import offer_images
from wavelet.jobs.data.image_store import EmbeddedImage
from wavelet.jobs.data.names import HELD_OUT, TRAINING, Columns
from wavelet.jobs.data.values import Record, columns_of, filled_columns, spread, strings_in, warn_of_data

_TEXT_NAMES = frozenset(
    {*names.TEXT_COLUMNS, *names.PROMPT_COLUMNS, *names.CHAT_COLUMNS, *(first for first, _ in names.PAIRS), "contents"}
)


def lists_images(records: Sequence[Record]) -> bool:
    """Whether any column holds images or the names of image files."""
    return bool(_image_columns(records, columns_of(records)))


def seems_to_be_images(records: Sequence[Record], present: Sequence[str]) -> bool:
    """Guess whether a table is for a model that takes images: it names some, and has no usual column of texts.

    Raises:
        ValueError: A column holds files, which are only read if they are known to be images.
    """
    if _TEXT_NAMES.intersection(present):
        return False
    for name, values in filled_columns(records, present).items():
        if any(isinstance(value, dict) and isinstance(value.get("bytes"), bytes) for value in values):
            raise ValueError(
                f"{name} holds images or other files themselves. For a model that takes images, give "
                f"`--image {quoted(f'{{{name}}}')}`. Other files need a job file"
            )
    return bool(_image_columns(records, present))


def choose_image_columns(
    records: Sequence[Record], present: Sequence[str], asked: Columns, table: Path, *, is_labelled: bool = True
) -> Columns:
    """Fill in the column of the images, which has the role ``text``, and the column of the labels.

    Args:
        present: The names of the columns to choose from.
        asked: The columns that the user has named, with None for a role that is left open.
        table: The table's file, near which images are searched for to suggest templates.
        is_labelled: Whether labels are needed. Data for prediction needs none.

    Raises:
        ValueError: A column is missing or ambiguous. The message offers templates.
    """
    images = [asked.text] if asked.text else _image_columns(records, present)
    usual = ["label"] if "label" in present else [name for name in present if name in names.LABEL_COLUMNS]
    labels = [asked.label] if asked.label else usual
    needs_label = is_labelled and not (len(labels) == 1 and labels[0] in present)
    if unknown := [name for name in asked.names() if name not in present]:
        problem = f"no column is named {unknown[0]}"
    elif not images:
        problem = "the model classifies images, and no column has the names of image files"
    elif len(images) > 1:
        problem = f"both {images[0]} and {images[1]} name images, and the model takes one"
    elif needs_label:
        problem = "the names of its columns do not say which is the label"
    else:
        return asked._replace(text=images[0], label=labels[0] if is_labelled else None)
    raise ValueError(f"{problem}. {offer_images(records, table, needs_label=needs_label)}")


def listed_paths(records: Sequence[Record], column: str) -> list[Path]:
    """Return the paths in a column, which Windows may have written with backslashes."""
    return [Path(name.replace("\\", "/")) for name in strings_in(records, column)]


def are_embedded(values: Sequence[Any]) -> bool:
    """Whether a column holds images themselves."""
    return any(isinstance(value, EmbeddedImage) for value in values)


def images_in(records: Sequence[Record], column: str, tables: Collection[Path]) -> list[ImageSource]:
    """Return the image of each record.

    Relative names are resolved in whichever folder has most of them: the table's folder, its subfolder that is named
    after the table or ``images``, or the working directory.

    Raises:
        ValueError: The tables are in different folders, or none of the images is found.
    """
    table, *others = tables
    cells = [values[column] for _, values in records]
    if are_embedded(cells):
        return [cell if isinstance(cell, EmbeddedImage) else table.parent / cell for cell in cells]
    if any(other.parent != table.parent for other in others):
        raise ValueError("its tables list images in several folders: give one table, or put them into one folder")
    listed = listed_paths(records, column)
    folders = table.parent, table.parent / table.name.partition(".")[0], table.parent / "images", Path()
    counts = {folder: sum(map(os.path.isfile, map(folder.joinpath, listed))) for folder in folders}
    folder = max(counts, key=counts.__getitem__)
    if not counts[folder]:
        raise ValueError(
            f"it lists images, but {records[0][0]} names {table.parent / listed[0]}, which is not there, and no "
            f"other one is. {offer_images(records, table, needs_label=False)}"
        )
    return [folder / name for name in listed]


def check_namesakes(images: Sequence[ImageSource], template: str, table: Path, *, stops: bool) -> None:
    """Warn if a template such as ``train/{id}.jpg`` is used for other data whose files ``test/`` has as well.

    With ``stops``, raise a ValueError instead, which offers the template for each of the two folders.
    """
    paths = [image for image in spread(images) if isinstance(image, Path)]
    if not paths or TRAINING.search(table.name.lower()):
        return
    fixed = Path(template.partition("{")[0]).parts
    for folder in paths[0].parents:
        if folder.name not in fixed or not TRAINING.search(folder.name.lower()):
            continue
        for other in sorted(folder.parent.iterdir()):
            namesakes = (other / os.path.relpath(path, folder) for path in paths)
            if other != folder and HELD_OUT.search(other.name.lower()) and all(map(Path.is_file, namesakes)):
                finding = f"its images are read from {folder}, but {other} has files of the same names"
                if stops:
                    for_other = template.replace(folder.name, other.name, 1)
                    raise ValueError(f"{finding}: give `--image {quoted(for_other)}` or `--image {quoted(template)}`")
                warn_of_data(f"{table}: {finding}. If those are meant, give another --image.")


def _image_columns(records: Sequence[Record], present: Sequence[str]) -> list[str]:
    """Return the columns that hold images, or else those that name them."""
    embedded = [name for name, values in filled_columns(spread(records), present).items() if are_embedded(values)]
    return embedded or [name for name, values in filled_columns(records, present).items() if are_image_names(values)]
