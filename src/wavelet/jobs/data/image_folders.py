"""Reads image datasets that have one folder per class, with or without folders for the splits.

For example, the files are ``photos/cat/1.jpg``, or ``photos/train/cat/1.jpg`` and ``photos/val/cat/2.jpg``.

A ``tree`` is the listing of a folder. ``tree.images`` are its images at any depth, and ``tree.folders`` are the trees
of its subfolders that have images. ``tree.unwrapped()`` descends through folders that only wrap the dataset.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data.image_tree import ImageTree
from wavelet.jobs.data.names import HELD_OUT, TRAINING
from wavelet.jobs.data.values import Record, warn_of_data

LAYOUT = "put the images of each class into a folder of that name, or list them with their labels in a table"


class Splits(NamedTuple):
    """The training and validation folders of a dataset. `others` names unused splits, and is None without splits."""

    training: ImageTree
    validation: ImageTree | None = None
    others: tuple[str, ...] | None = None

    def notes(self, *, is_validated: bool) -> list[str]:
        """Return lines that tell the user which folders are used. `is_validated` says whether `validation` is used."""
        if self.others is None:
            return []
        notes = [f"Training images: {self.training.path}"]
        if is_validated and self.validation is not None:
            notes.append(f"Validation images: {self.validation.path}")
        return [*notes, f"Folders left out: {', '.join(self.others)}"] if self.others else notes

    def for_evaluation(self) -> ImageTree:
        """Return the validation folder, or else the training folder, with a warning if it is named as such."""
        if self.validation is None and self.others is not None:
            message = f"{self.training.path} is used for evaluation, since no other split has folders for the classes."
            warn_of_data(message)
        return self.validation or self.training


def splits_of(tree: ImageTree) -> Splits:
    """Find the folders of a dataset's splits. Without splits, the dataset's own folder is the training folder."""
    tree = tree.unwrapped()
    parts = {name: part.unwrapped() for name, part in tree.folders.items()}
    training = [name for name, part in parts.items() if TRAINING.search(name.lower()) and _has_classes(part)]
    held_out = [name for name in parts if HELD_OUT.search(name.lower())]
    # A class of vehicles may be named train too, but then it has no other split beside it.
    if len(training) != 1 or not held_out:
        return Splits(tree)
    classes = parts[training[0]].folders.keys()
    # A single folder that is no class, such as val/images, only holds unlabelled images.
    labelled = [name for name in held_out if len(parts[name].folders) > 1 or parts[name].folders.keys() & classes]
    validation = min(labelled, key=lambda name: "test" in name.lower(), default=None)
    others = tuple(name for name in parts if name not in (training[0], validation))
    return Splits(parts[training[0]], None if validation is None else parts[validation], others)


def read_classes(trees: Iterable[ImageTree]) -> list[Record]:
    """Return a record with an ``image`` and a ``label`` for each image in the folders of the classes.

    Raises:
        ValueError: The images are not in one folder per class.
    """
    records: list[Record] = []
    for tree in trees:
        check_layout(tree)
        labels = {file: name for name, folder in tree.folders.items() for file in folder.images}
        tree.warn_of_others(labels, "images of a known format in a class")
        records += [(str(file), {"image": str(file), "label": label}) for file, label in labels.items()]
    return records


def check_layout(tree: ImageTree) -> None:
    """Raise a ValueError unless the folders directly inside `tree` can be taken for classes."""
    if not tree.folders:
        raise ValueError(f"the images in {tree.path} have no classes: {LAYOUT}")
    names = [name.lower() for name in tree.folders]
    nested = _nested_among_flat(tree)
    has_parts = bool(nested) and ("images" in names or any(TRAINING.fullmatch(name.lower()) for name in nested))
    if has_parts or _are_splits(names):
        divided = [folder.path for folder in tree.folders.values() if len(folder.unwrapped().folders) > 1]
        offers = " or ".join(f"`--data {quoted(str(path))}`" for path in divided)
        raise ValueError(
            f"the folders {', '.join(tree.folders)} seem to be splits or parts of a dataset, and not its classes: "
            + (f"give {offers} for the classes inside" if offers else LAYOUT)
            + ". If they are classes, rename them"
        )
    _check_not_grouped(tree)


def warn_of_doubtful_classes(tree: ImageTree, classes: Collection[str]) -> None:
    """Warn if one of the `classes` that are trained on seems to group other classes, or to hold test images."""
    if nested := [name for name in _nested_among_flat(tree) if name in classes]:
        finding = f"unlike other classes, {nested[0]} has its images in inner folders, which count as one class"
        warn_of_data(f"{tree.path}: {finding}. If they are classes, move them up.")
    parents = {image.parent for name, folder in tree.folders.items() if name in classes for image in folder.images}
    for parent in sorted(parents):
        if any(HELD_OUT.fullmatch(part.lower()) for part in parent.relative_to(tree.path).parts):
            warn_of_data(f"{parent} is trained on. If it is for evaluation, move it elsewhere.")
            return


def _has_classes(split: ImageTree) -> bool:
    """Whether a split has inner folders, other than one that only wraps it, as in train/train or train/images."""
    return bool(split.folders.keys() - {split.path.name, "images"})


def _are_splits(names: Collection[str]) -> bool:
    """Whether folders are named as splits. Among many others, bullet_train and test_tube are classes."""
    training, held_out = set(filter(TRAINING.search, names)), set(filter(HELD_OUT.search, names))
    if training and held_out - training:
        are_exact = any(map(TRAINING.fullmatch, names)) and any(map(HELD_OUT.fullmatch, names))
        return are_exact or len(training | held_out) > len(names) / 2
    return len(names) > 1 and all(map(HELD_OUT.fullmatch, names))


def _nested_among_flat(tree: ImageTree) -> list[str]:
    """Return the folders that have all their images in inner folders, unless every folder does."""
    nested = [name for name, folder in tree.folders.items() if not folder.has_own_images()]
    return nested if len(nested) < len(tree.folders) else []


def _check_not_grouped(tree: ImageTree) -> None:
    """Raise a ValueError if a folder seems to group classes, as in 2019/cat and 2020/cat, or val/cat beside cat."""
    inside = {name: set(folder.folders) for name, folder in tree.folders.items()}
    for name, names in inside.items():
        if len(names & inside.keys()) > 1:
            raise ValueError(f"{name} lies among the classes, but has folders for them itself: move it elsewhere")
    first, *others = inside.values()
    if len(first) > 1 and others and all(names == first for names in others):
        raise ValueError(
            f"it is not clear whether the classes are folders such as {min(inside)} or those inside them, such as "
            f"{min(first)}. For the inner ones, give --data for each outer folder. Otherwise move the images up"
        )
