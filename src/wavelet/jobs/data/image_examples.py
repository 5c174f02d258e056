"""Turns folders of images, or the files that a table lists, into examples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from wavelet.jobs.data import image_folders
from wavelet.jobs.data import labels as label_checks
from wavelet.jobs.data.examples import DataRequest, Examples, check_form
from wavelet.jobs.data.image_files import check_images
from wavelet.jobs.data.rows import RowSelection
from wavelet.jobs.data.values import strings_in


def read_image_folders(sources: Sequence[Path], request: DataRequest) -> Examples:
    """Read the requested split of image folders. Training examples get any validation split as their `held_out`."""

    def read(folders: Sequence[Path], request: DataRequest) -> Examples:
        records = [record for folder in folders for record in image_folders.read_classes(folder)]
        rows = RowSelection(records, request.source)
        for condition in request.conditions:
            rows.drop(condition, must_match=not (request.held_out or request.like))
        paths = [Path(values["image"]) for _, values in rows.records]
        labels = strings_in(rows.records, "label")
        label_checks.check_spellings(rows.records, labels, "label", request.source, request.classes)
        return as_images(Examples([], labels, left_out=dict(rows.left_out)), paths, request)

    try:
        if request.asked.names() or request.ignored or request.rows_in or request.paragraphs:
            raise ValueError("a folder of images has no columns or paragraphs: leave out the options for those")
        splits = [image_folders.splits_of(source) for source in sources]
        if request.like:
            examples = read([split.validation or split.training for split in splits], request)
            check_form(examples, request.like)
            return examples
        examples = read([split.training for split in splits], request)
        notes = [note for split in splits for note in split.notes(is_validated=not request.held_out)]
        if not request.held_out and (folders := [split.validation for split in splits if split.validation]):
            held_out = read(folders, replace(request, like=examples, classes=examples.classes))
            examples = replace(examples, held_out=held_out)
    except ValueError as error:
        raise ValueError(f"{request.source}: {error}.") from error
    return replace(examples, notes=(*notes, *examples.notes))


def as_images(examples: Examples, paths: Sequence[Path], request: DataRequest) -> Examples:
    """Check that the image files can be decoded, and return `examples` with their paths as its `texts`."""
    if request.task not in (None, "classification") or not examples.labels or examples.pairs:
        raise ValueError("the command only classifies images, by one column of labels: use a job file for other tasks")
    checked = check_images(paths)
    note = (
        f"{checked.num_converted:,} images are transparent or have 16 bits. They are put on white and scaled to 8 "
        "bits, so do the same to such images before you classify them."
    )
    notes = (note,) if checked.num_converted else ()
    return replace(examples, texts=list(map(str, paths)), checksums=checked.checksums, notes=notes)
