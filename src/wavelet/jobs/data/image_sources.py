"""Chooses the tables through which a folder of images is read, and offers other sources if that fails."""

import glob
import warnings
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data.decoding import DataSize
from wavelet.jobs.data.image_files import KNOWN_FORMATS
from wavelet.jobs.data.image_folders import LAYOUT, check_layout, splits_of
from wavelet.jobs.data.image_offers import image_options
from wavelet.jobs.data.image_store import ImageStore
from wavelet.jobs.data.image_tree import ImageTree
from wavelet.jobs.data.names import HELD_OUT, Columns
from wavelet.jobs.data.offers import possible_labels
from wavelet.jobs.data.records import read_files
from wavelet.jobs.data.sources import SUFFIXES, SourceOption, find_files, suffix_of
from wavelet.jobs.data.tables import NoHeader, Wanted

_MAX_TABLES_TRIED = 10


def find_tables(source: Path, tree: ImageTree, option: SourceOption, without: Collection[Path] = ()) -> list[Path]:
    """Return the tables of one source, for a model that takes images.

    ``tree`` lists the source's files. The other arguments are those of `find_files`.

    Raises:
        ValueError: The source has no tables, or it is not clear which of them are meant.
        OSError: The source does not exist.
    """
    if tree.files == [source]:
        source.stat()
    if tree.images and not tree.tables:
        raise ValueError(f"{source}: images cannot be read together with tables: give sources of one kind.")
    suffixes = sorted({suffix_of(file) or "no suffix" for file in tree.files})
    if not set(suffixes) & set(SUFFIXES) or (len(suffixes) > 1 and not tree.tables):
        found = f", only files with {', '.join(suffixes)}: unpack or convert them" if suffixes else ": correct the path"
        raise ValueError(f"{source}: it has no images that can be read{found}. {KNOWN_FORMATS}.")
    others = set(tree.files) - set(tree.tables) - set(tree.images)
    try:
        return find_files(source, option=option, without=[*without, *others])
    except ValueError as error:
        if not (tree.images and source.is_dir()):
            raise
        offers = [*_through_tables(tree, option), *offers_of_folders(tree, option)]
        remedy = f"in place of the folder, give {', or '.join(offers)}" if offers else LAYOUT
        raise ValueError(f"{source}: it has images, and tables of several kinds: {remedy}.") from error


def note_on_table(tree: ImageTree, option: SourceOption) -> str:
    """Return a hint for a folder of images that is read through a table which does not list them."""
    finding = f"{tree.path} holds images, and is read through {tree.tables[0]}."
    offers = [*(_through_tables(tree, option) if len(tree.tables) > 1 else ()), *offers_of_folders(tree, option)]
    if offers:
        return f"{finding} In place of the folder, you can give {', or '.join(offers)}."
    return f"{finding} To use the images, it needs a column with their file names, or --image."


def offers_of_folders(tree: ImageTree, option: SourceOption) -> Iterator[str]:
    """Yield the options that take the folders of `tree` as the classes, if its layout allows that."""
    training = splits_of(tree).training
    try:
        check_layout(training)
    except ValueError:
        return
    if len(training.folders) > 1:
        inner = tree.unwrapped()
        sources: Sequence[Path] = _patterns(inner) if inner.tables else [inner.path]
        yield f"`{option.naming(*sources)}` to take folders such as {min(training.folders)} as the classes"


def _through_tables(tree: ImageTree, option: SourceOption) -> Iterator[str]:
    usable = {table: options for table in tree.tables[:_MAX_TABLES_TRIED] if (options := _options_for(table))}
    names = {table: str(table.relative_to(tree.path)).lower() for table in usable}
    held_out = [table for table in usable if HELD_OUT.search(names[table])]
    held_out.sort(key=lambda table: "test" in names[table])
    for table in [table for table in usable if (table in held_out) == option.is_held_out] or list(usable):
        alike = [other for other in held_out if table not in held_out and usable[other] == usable[table]]
        validation = f" --validation {quoted(str(alike[0]))}" if alike else ""
        yield f"`{option.naming(table)}{validation} {usable[table]}`"


def _options_for(table: Path) -> str | None:
    """Return the options that read a table, or None if it has no images or no labels."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # The table is only tried.
            records = read_files(
                [table], Wanted(Columns(), (), whole_lines=False, size=DataSize(), images=ImageStore())
            ).records
    except NoHeader as error:
        records = error.records
    except ValueError:
        return None
    return next(iter(image_options(records, table, needs_label=True)), None) if possible_labels(records) else None


def _patterns(tree: ImageTree) -> list[Path]:
    suffixes = sorted({image.suffix for folder in tree.folders.values() for image in folder.images})
    return [Path(glob.escape(str(tree.path)), "**", f"*{suffix}") for suffix in suffixes]
