"""Guards against labels that are not the truth: a model's predictions, a contest's placeholders, or a stray table."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from pathlib import Path

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data.examples import DataRequest, Examples
from wavelet.jobs.data.image_sources import offers_of_folders
from wavelet.jobs.data.image_tree import SUBMISSION, ImageTree
from wavelet.jobs.data.names import normalize
from wavelet.jobs.data.own_outputs import holds_predictions
from wavelet.jobs.data.templates import paths_in
from wavelet.jobs.data.values import warn_of_data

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


def check_labels_of(examples: Examples, trees: Sequence[ImageTree], request: DataRequest) -> None:
    """Warn of a contest's form, and raise a ValueError if a table contradicts the classes of its folder.

    Args:
        examples: The examples that were read from tables or text files.
        trees: The files of each source that the user has named.
    """
    for file in examples.files:
        if SUBMISSION.search(file.name):
            finding = f"{file}: its name says that it is a contest's form, whose labels are only placeholders"
            warn_of_data(f"{finding}. Figures on it mean nothing unless you have filled in true ones.")
    if examples.are_images and examples.labels:
        for tree in trees:
            _check_against_folders(examples, tree, request)


def _check_against_folders(examples: Examples, tree: ImageTree, request: DataRequest) -> None:
    assert examples.labels is not None
    folder_classes = _classes_by_folder(tree, {*examples.labels, *(request.classes or ())})
    for image, label in zip(examples.texts, examples.labels, strict=True):
        folder = folder_classes.get(os.path.abspath(image), label)  # noqa: PTH100
        if folder.casefold() != label.casefold():
            tables = " ".join(f"{request.option.flag} {quoted(str(file))}" for file in examples.files)
            offers = [f"`{tables}` to take the labels of the table", *offers_of_folders(tree, request.option)]
            raise ValueError(
                f"{tree.path}: its folders and its table disagree, since {image} lies in the folder {folder} but has "
                f"the label {label!r}. In place of the folder, give {', or '.join(offers)}."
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
