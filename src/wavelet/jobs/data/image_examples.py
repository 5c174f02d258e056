"""Turns folders of images, or the images that a table lists, into examples."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from wavelet.jobs.data import image_folders, image_tables
from wavelet.jobs.data import labels as label_checks
from wavelet.jobs.data.examples import DataRequest, Examples, check_form
from wavelet.jobs.data.image_checks import check_images
from wavelet.jobs.data.image_files import ImageSource
from wavelet.jobs.data.image_folders import read_classes
from wavelet.jobs.data.image_splits import SPLIT_FOLDER, check_split_folders
from wavelet.jobs.data.image_tree import ImageTree
from wavelet.jobs.data.names import Columns
from wavelet.jobs.data.records import FileContents
from wavelet.jobs.data.rows import RowSelection
from wavelet.jobs.data.sources import EVALUATED_DATA
from wavelet.jobs.data.splits import are_splits
from wavelet.jobs.data.templates import values_at
from wavelet.jobs.data.values import warn_of_data


def read_image_folders(trees: Sequence[ImageTree], request: DataRequest) -> Examples:
    """Read the requested split of image folders. Training examples get any validation split as their `held_out`.

    Args:
        trees: The files of each folder or pattern that the user has named.
        request: The options for reading. To read data for evaluation, ``request.like`` holds the training examples
            whose classes and decoding apply, and ``request.form`` describes their task. To read training data, both are
            None, and ``request.held_out`` lists the paths of ``--validation``, which replace the folders' own
            validation split. ``request.select`` applies ``--drop-rows``.
    """
    splits = [image_folders.splits_of(tree) for tree in ImageTree.merged(trees)]
    try:
        return _for_evaluation(splits, request) if request.like else _for_training(splits, request)
    except ValueError as error:
        raise ValueError(f"{request.source}: {error}.") from error


def with_listed_images(
    examples: Examples, rows: RowSelection, columns: Columns, contents: FileContents, request: DataRequest
) -> Examples:
    """Return the labelled `examples` with the images that their rows list."""
    assert columns.text is not None
    images = image_tables.images_in(rows.records, columns.text, contents.columns_by_file)
    if request.like:
        table = next(iter(contents.columns_by_file))
        image_tables.check_namesakes(images, columns.text, table, stops=request.is_input_recorded)
    elif SPLIT_FOLDER not in request.ignored:
        decided = (*rows.filtered, *request.ignored)
        has_split_option = any(are_splits(name, values_at(contents.records, name)) for name in decided)
        # With validation data of its own, the table may divide a public dataset anew.
        is_chosen = has_split_option or SPLIT_FOLDER in decided or bool(request.held_out)
        check_split_folders(rows, request.source, is_chosen=is_chosen)
    return _as_images(examples, images, request)


def _as_images(examples: Examples, images: Sequence[ImageSource], request: DataRequest) -> Examples:
    """Check that the images can be decoded, and return `examples` with them, and with their names as its `texts`."""
    if request.task not in (None, "classification") or not examples.labels or examples.pairs:
        remedy = "give a classifier" if request.option == EVALUATED_DATA else "use a job file for other tasks"
        raise ValueError(f"the command only classifies images, by one column of labels: {remedy}")
    checksums, decoding, notes = check_images(images, request.like.decoding if request.like else None)
    names = list(map(str, images))
    _warn_of_several_labels(names, examples.labels, request)
    return replace(examples, texts=names, images=images, checksums=checksums, decoding=decoding, notes=notes)


def _for_training(splits: Sequence[image_folders.Splits], request: DataRequest) -> Examples:
    # These options name columns, ignore columns, locate the rows in a JSON file, and divide plain text.
    if request.asked.names() or request.ignored or request.rows_in or request.paragraphs:
        raise ValueError("a folder of images has no columns or paragraphs: leave out the options for those")
    training = read_classes(split.training for split in splits)
    validation = [] if request.held_out else read_classes(split.validation for split in splits if split.validation)
    # This call only raises if a condition of --drop-rows matches no row in either split.
    request.select(training + validation)
    request = replace(request, must_match=False)
    examples = _examples(request.select(training), request)
    for split in splits:
        image_folders.warn_of_doubtful_classes(split.training, examples.classes)
    if validation:
        held_out = _examples(request.select(validation), replace(request, like=examples, classes=examples.classes))
        examples = replace(examples, held_out=held_out)
    # A folder's own validation split is used only if the user has named no other validation data.
    notes = [note for split in splits for note in split.notes(is_validated=not request.held_out)]
    return replace(examples, notes=(*notes, *examples.notes))


def _for_evaluation(splits: Sequence[image_folders.Splits], request: DataRequest) -> Examples:
    trees = [split.for_evaluation() for split in splits]
    examples = _examples(request.select(read_classes(trees)), request)
    check_form(examples, request.form)
    return replace(examples, notes=(*(f"Images: {tree.path}" for tree in trees), *examples.notes))


def _examples(rows: RowSelection, request: DataRequest) -> Examples:
    paths = [Path(values["image"]) for _, values in rows.records]
    labels, class_names = label_checks.read_classes(rows.records, "label", (), request)
    return _as_images(Examples([], labels, class_names=class_names, left_out=dict(rows.left_out)), paths, request)


def _warn_of_several_labels(names: Sequence[str], labels: Sequence[str], request: DataRequest) -> None:
    first_labels: dict[str, str] = {}
    for name, label in zip(names, labels, strict=True):
        if first_labels.setdefault(name, label) != label:
            finding = f"{name} is listed as both {first_labels[name]!r} and {label!r}, and each row is one example"
            advice = "" if request.like else " Boxes, or several labels on an image, need a job file."
            warn_of_data(f"{finding}.{advice}")
            return
