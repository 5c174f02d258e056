"""Suggests ``--image`` templates for a table. A template is offered only if it leads to images that exist."""

import glob
import os
from collections.abc import Iterator, Sequence
from itertools import islice, product
from pathlib import Path

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data.image_files import HEIC_SUFFIXES, IMAGE_SUFFIXES, KNOWN_FORMATS, is_image
from wavelet.jobs.data.image_store import EmbeddedImage
from wavelet.jobs.data.names import HELD_OUT, PLACEHOLDER, Columns, TemplateName
from wavelet.jobs.data.offers import label_among, possible_labels, show_fields
from wavelet.jobs.data.templates import Template
from wavelet.jobs.data.values import Record, is_blank, spread

# These limits keep an error quick, even if a wide table lies in a home folder.
_MAX_DEPTH = 3
_MAX_FOLDERS = 200
_MAX_COLUMNS = 10
_NUM_OFFERS = 3


def offer_images(records: Sequence[Record], table: Path, *, needs_label: bool) -> str:
    """Return the end of an error message: each field with a sample, and the options that reach the images.

    Args:
        table: The table's file. Images are searched for in and below its folder.
        needs_label: Whether the suggested options must name the column of the labels too.
    """
    offers = image_options(records, table, needs_label=needs_label)
    if offers and needs_label and not possible_labels(records):
        remedy = "No field seems to hold classes. If one does, name it with --label, and the images with --image"
    elif offers:
        remedy = "Give " + " or ".join(f"`{offer}`" for offer in offers)
    else:
        remedy = (
            "No field leads to images near the table. Give their path from there, as in --image "
            f"{quoted('../photos/{id}.jpg')}, or give a folder of images as the data. {KNOWN_FORMATS}"
        )
    if f"{{{PLACEHOLDER}}}" in remedy:
        remedy += f". Write a field in place of the {PLACEHOLDER}"
    return f"{show_fields(records)}\n{remedy}"


def image_options(records: Sequence[Record], table: Path, *, needs_label: bool) -> list[str]:
    """Return the sets of options with which the table can be read, with those for its own split first."""
    is_held_out = bool(HELD_OUT.search(table.name.lower()))
    templates = _best_templates(spread(records), table.parent)
    templates.sort(key=lambda template: bool(HELD_OUT.search(template.lower())) != is_held_out)
    label = f" {Columns(label=label_among(possible_labels(records))).templates()}" if needs_label else ""
    return [f"--image {quoted(template)}{label}" for template in templates[:_NUM_OFFERS]]


def _best_templates(sample: Sequence[Record], root: Path) -> list[str]:
    if embedded := [name for name, value in sample[0][1].items() if isinstance(value, EmbeddedImage)]:
        return [f"{{{name}}}" for name in embedded]
    levels = (glob.iglob("*/" * depth, root_dir=root) for depth in range(1, _MAX_DEPTH + 1))  # noqa: PTH207
    inner = (folder for level in levels for folder in sorted(islice(level, _MAX_FOLDERS)))
    folders = [root, *map(root.joinpath, islice(inner, _MAX_FOLDERS))]
    ends = sample[0], sample[-1]  # One of them may lack its image.
    candidates = dict.fromkeys(template for record in ends for template in _templates_for(record, root, folders))
    counts = {template: _num_found(template, sample, root) for template in candidates}
    return [template for template, count in counts.items() if 0 < count == max(counts.values())]


def _templates_for(record: Record, root: Path, folders: Sequence[Path]) -> Iterator[str]:
    """Yield the templates that lead from one row to an image. A folder may be named by another field of the row."""
    cells = {
        f"{{{name}}}": str(value).strip().replace("\\", "/")
        for name, value in record[1].items()
        if isinstance(value, str | int) and not is_blank(value) and not isinstance(name, TemplateName)
    }
    fields = {cell: field for field, cell in cells.items()}
    suffixes = [spelling for suffix in (*IMAGE_SUFFIXES, *HEIC_SUFFIXES) for spelling in (suffix, suffix.upper())]
    for number, (field, cell) in enumerate(cells.items()):
        if is_image(cell) and (Path(cell).is_absolute() or not _exists(root, cell)) and _exists(Path(), cell):
            yield field
        elif is_image(cell) or number < _MAX_COLUMNS:
            for folder, suffix in product(folders, [""] if is_image(cell) else suffixes):
                if _exists(folder, cell + suffix):
                    parts = folder.relative_to(root).parts
                    yield "/".join([*(fields.get(part, part) for part in parts), field + suffix])


def _num_found(text: str, sample: Sequence[Record], root: Path) -> int:
    try:
        names = set(map(Template(text, "--image").text_of, sample))
    except ValueError:  # A name has braces, or a cell has several values.
        return 0
    return sum(_exists(root, name) or _exists(Path(), name) for name in names)


def _exists(folder: Path, name: str) -> bool:
    # Unlike pathlib, this does not raise an error for a text that is too long to be a name.
    return os.path.isfile(os.path.join(folder, name.replace("\\", "/")))  # noqa: PTH113, PTH118
