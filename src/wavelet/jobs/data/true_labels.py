"""Guards against labels that are not the truth: a model's predictions, placeholders, or a stray or partial table."""

import os
from collections.abc import Collection, Sequence
from pathlib import Path, PureWindowsPath

from wavelet.jobs.data.examples import DataRequest, Examples
from wavelet.jobs.data.image_files import is_image
from wavelet.jobs.data.image_sources import offers_of_folders
from wavelet.jobs.data.image_tree import SUBMISSION, ImageTree
from wavelet.jobs.data.names import HELD_OUT, normalize
from wavelet.jobs.data.own_outputs import holds_predictions
from wavelet.jobs.data.sources import is_table
from wavelet.jobs.data.templates import paths_in
from wavelet.jobs.data.values import Record, filled_columns, warn_of_data

_PREDICTED_COLUMNS = {"label", "score"}


def check_not_predictions(files: Sequence[Path], request: DataRequest) -> None:
    """Refuse to score against predictions. Training on a named file of them is a technique, and only gets a warning."""
    label_fields = set(map(normalize, paths_in(request.asked.label or "label")))
    if request.task == "lm" or label_fields.isdisjoint(_PREDICTED_COLUMNS):
        return
    for file in filter(holds_predictions, files):
        finding = f"{file}: wavelet predict wrote it, so its labels are a model's predictions"
        if request.option.is_held_out:
            raise ValueError(
                f"{finding}. Give data with true labels, or name their column with --label-column. If you have "
                "corrected the predictions, rename the column input."
            )
        warn_of_data(f"{finding}, unless you have corrected them.")


def warn_of_contest_forms(files: Sequence[Path]) -> None:
    """Warn of each file whose name says that its labels are made up."""
    for file in files:
        if SUBMISSION.search(file.name):
            finding = f"{file}: its name says that it is a contest's form, whose labels are only placeholders"
            warn_of_data(f"{finding}. Figures on it mean nothing unless you have filled in true ones.")


def check_all_are_listed(examples: Examples, records: Sequence[Record], tree: ImageTree, request: DataRequest) -> None:
    """Stop if a folder has images that its table omits, unless they are another split's or lie beside the data."""
    listed = set(map(os.path.abspath, examples.texts))
    parts = {_part_of(image, tree) for image in tree.images if os.path.abspath(image) in listed}  # noqa: PTH100
    cells = (cell for values in filled_columns(records, examples.ignored).values() for cell in values)
    named_elsewhere = {PureWindowsPath(cell).name for cell in cells if is_image(cell)}  # as masks are
    expected = [image for image in tree.images if _part_of(image, tree) in parts and image.name not in named_elsewhere]
    num_omitted = len(set(map(os.path.abspath, expected)) - listed) - sum(examples.left_out.values())
    if num_omitted <= 0:
        return
    finding = f"{tree.path}: its table omits {num_omitted:,} of its {len(tree.images):,} images"
    if not (request.held_out or any(is_table(file) and file not in examples.files for file in tree.files)):
        raise ValueError(f"{finding}. {_both_readings(examples, tree, request, 'to use only the listed ones')}")
    warn_of_data(f"{finding}, which are left out unless other data lists them.")


def _part_of(image: Path, tree: ImageTree) -> tuple[bool, str | None]:
    """Return whether an image lies in an inner folder, unlike a logo, and any of those that is named as held out."""
    folders = image.parent.relative_to(tree.path).parts
    return bool(folders), next((folder for folder in folders if HELD_OUT.search(folder.lower())), None)


def _both_readings(examples: Examples, tree: ImageTree, request: DataRequest, purpose: str) -> str:
    offers = [f"`{request.option.naming(*examples.files)}` {purpose}", *offers_of_folders(tree, request.option)]
    return f"In place of the folder, give {', or '.join(offers)}."


def check_against_folders(examples: Examples, tree: ImageTree, request: DataRequest) -> None:
    """Raise a ValueError if the labels of a table contradict the classes of the folders in its source."""
    assert examples.labels is not None
    folder_classes = _classes_by_folder(tree, {*examples.labels, *(request.classes or ())})
    for image, label in zip(examples.texts, examples.labels, strict=True):
        folder = folder_classes.get(os.path.abspath(image), label)  # noqa: PTH100
        if folder.casefold() != label.casefold():
            raise ValueError(
                f"{tree.path}: its folders and its table disagree, since {image} lies in the folder {folder} but has "
                f"the label {label!r}. {_both_readings(examples, tree, request, 'to take the labels of the table')}"
            )


def _classes_by_folder(tree: ImageTree, classes: Collection[str]) -> dict[str, str]:
    """Return the class folder of each image by its absolute path, or nothing if the folders are not classes.

    The folders at one depth are classes if there are several, and most have the name of a class. So shards or splits
    are not, even if one of them is named 0 or train.
    """
    known = {name.casefold() for name in classes}
    folders = {image: image.parts[len(tree.path.parts) : -1] for image in tree.images}
    for depth in range(max(map(len, folders.values()), default=0)):
        at_depth = {image: parts[depth] for image, parts in folders.items() if depth < len(parts)}
        names = {name.casefold() for name in at_depth.values()}
        if len(names) > 1 and len(names & known) > len(names) / 2:
            return {os.path.abspath(image): name for image, name in at_depth.items()}  # noqa: PTH100
    return {}
