"""Finds the files that ``--data`` or ``--validation`` means: files, folders, patterns and saved datasets."""

import glob
import json
import os
import re
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from wavelet._utils.text.terminal import quoted
from wavelet.jobs.data.image_files import is_image
from wavelet.jobs.data.names import HELD_OUT, TRAINING
from wavelet.jobs.data.own_outputs import holds_results, is_own_output
from wavelet.jobs.data.values import warn_of_data

SUFFIXES = (".csv", ".tsv", ".jsonl", ".ndjson", ".json", ".parquet", ".arrow", ".txt", ".md")

_NOT_DATA = re.compile(
    r"[._].*|(readme|licen[cs]e)(\.\w+)?|dataset_(infos?|dict)\.json|thumbs\.db|desktop\.ini", re.IGNORECASE
)
"""Hidden files, markers such as Spark's ``_SUCCESS``, descriptions of the data, and what Windows leaves in a folder."""
_PROSE = (".txt", ".md")


class SourceOption(NamedTuple):
    """The command-line option that names some sources, and whether it asks for data that is not trained on."""

    flag: str
    is_held_out: bool

    @property
    def other_data(self) -> str:
        """What messages call the files whose names do not mark them as held out."""
        return "other data" if self == EVALUATED_DATA else "training data"

    def naming(self, *paths: Path | str) -> str:
        """Return the options that name these sources."""
        return " ".join(f"{self.flag} {quoted(str(path))}" for path in paths)


TRAINING_DATA = SourceOption("--data", is_held_out=False)
VALIDATION_DATA = SourceOption("--validation", is_held_out=True)
EVALUATED_DATA = SourceOption("--data", is_held_out=True)


class ValidationSplit(NamedTuple):
    """A source with validation data, and the files in it that belong to other splits."""

    source: Path
    other_files: Sequence[Path] = ()


def is_pattern(source: Path) -> bool:
    """Whether a source has wildcards, and is not the name of a file or folder."""
    return not source.exists() and glob.has_magic(str(source))


def suffix_of(path: Path) -> str:
    """Return the suffix that gives a file's format, ignoring a final ``.gz``."""
    return Path(path.name.lower().removesuffix(".gz")).suffix


def is_table(path: Path) -> bool:
    """Whether a file has one of the formats that have columns."""
    return suffix_of(path) in SUFFIXES and suffix_of(path) not in _PROSE


def is_beside_data(path: Path) -> bool:
    """Whether the name of a file or folder says that it holds no examples, as with a README or a hidden file."""
    return bool(_NOT_DATA.fullmatch(path.name))


def find_files(source: Path, *, option: SourceOption, without: Collection[Path] = ()) -> list[Path]:
    """Return the files of a source. Those of a folder or a pattern are sorted by name.

    A folder or a pattern never gives a file that Wavelet has written.

    Args:
        option: The command-line option that named the source, for the suggestions in error messages.
        without: The validation files, which a folder or a pattern must not bring into the training data.

    Raises:
        ValueError: The source has no data files, or it is not clear which of them are meant.
    """
    held_out = {file.resolve() for file in without}
    files = _in_source(source, option, held_out) or _in_source(source, option, ())  # the source may be all held out
    if not files:
        raise ValueError(f"{source}: it has no data files: name files that end in {', '.join(SUFFIXES)}.")
    return files


def validation_split(source: Path) -> ValidationSplit:
    """Find a folder's validation split, or else its test split. A source without splits is taken whole."""
    if not source.is_dir():
        return ValidationSplit(source)
    if splits := _for_validation(_listed(source / "dataset_dict.json", "splits")):
        return ValidationSplit(source / splits[0] if len(splits) == 1 else source)
    names = [str(file.relative_to(source)) for file in files_at(source, _may_be_data) if suffix_of(file) in SUFFIXES]
    chosen = set(_for_validation(names))
    others = [name for name in names if name not in chosen]
    has_splits = chosen and any(TRAINING.search(name.lower()) or HELD_OUT.search(name.lower()) for name in others)
    return ValidationSplit(source, [source / name for name in others] if has_splits else ())


def _for_validation(names: Sequence[str]) -> list[str]:
    held_out = [name for name in names if HELD_OUT.search(name.lower()) and not TRAINING.search(name.lower())]
    return [name for name in held_out if "test" not in name.lower()] or held_out


def _in_source(source: Path, option: SourceOption, held_out: Collection[Path]) -> list[Path]:
    if source.is_dir():
        return _in_folder(source, option, held_out)
    if is_pattern(source):
        files = _of_known_formats(source, _matching(source, option, held_out))
        _warn_of_mixed_splits(source, files, option)
        return files
    if holds_results(source):
        raise ValueError(f"{source}: it holds the results of a wavelet command, and no examples: give the data.")
    return [source]


def _matching(pattern: Path, option: SourceOption, held_out: Collection[Path]) -> list[Path]:
    files = []
    for path in sorted(map(Path, glob.glob(str(pattern), recursive=True))):  # noqa: PTH207  # it may be absolute
        if path.is_dir() and "**" not in pattern.parts:  # "**" already matches the folder's files
            files += _in_folder(path, option, held_out)
        elif path.is_file() and _may_be_data(path) and path.resolve() not in held_out:
            files.append(path)
    return files


def _in_folder(folder: Path, option: SourceOption, held_out: Collection[Path]) -> list[Path]:
    if splits := _listed(folder / "dataset_dict.json", "splits"):
        return _in_folder(_only_split(folder, splits, option, held_out), option, held_out)
    if shards := _listed(folder / "state.json", "_data_files"):  # the other Arrow files there are caches
        return [folder / shard["filename"] for shard in shards]

    found = files_at(folder, lambda path: _may_be_data(path) and not is_image(path))  # a table may list those
    files = _of_known_formats(folder, [file for file in found if file.resolve() not in held_out])
    _check_one_split(folder, files, option, held_out)
    _check_one_format(folder, files, option)
    return files


def _of_known_formats(source: Path, files: Sequence[Path]) -> list[Path]:
    known = [file for file in files if suffix_of(file) in SUFFIXES]
    unknown = [file for file in files if suffix_of(file) not in SUFFIXES]
    if known and unknown:
        count = f"{len(unknown)} of {len(files)} files"
        warn_of_data(f"{source}: left out {count} for their unknown format, first {unknown[0].name}.")
    return known


def files_at(path: Path, is_wanted: Callable[[Path], bool]) -> list[Path]:
    """Return a file, or the files below a folder in order. It passes over each file or folder that is not wanted."""
    if not path.is_dir():
        return [path]
    return [file for entry in sorted(path.iterdir()) if is_wanted(entry) for file in files_at(entry, is_wanted)]


def _may_be_data(path: Path) -> bool:
    return not (is_beside_data(path) or is_own_output(path))


def _listed(file: Path, key: str) -> list[Any]:
    """The list under `key` in a file that ``save_to_disk`` writes; empty if this is no such file."""
    try:
        return list(json.loads(file.read_bytes())[key])
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return []


def _only_split(folder: Path, splits: Sequence[str], option: SourceOption, held_out: Collection[Path]) -> Path:
    if len(splits) == 1:
        return folder / splits[0]
    suited = [split for split in splits if bool(HELD_OUT.search(split)) == option.is_held_out] or splits
    chosen = (_for_validation(suited) or suited)[0]
    remedy = option.naming(folder / chosen)
    validation = _for_validation([split for split in splits if split != chosen])
    if validation and _lacks_validation(option, held_out):
        remedy += f" {VALIDATION_DATA.naming(folder / validation[0])}"
    raise ValueError(f"{folder}: it has the splits {', '.join(splits)}. Name one in its place, as in `{remedy}`.")


def _lacks_validation(option: SourceOption, held_out: Collection[Path]) -> bool:
    """Whether training data is being read, and ``--validation`` has given no files."""
    return not option.is_held_out and not any(suffix_of(file) in SUFFIXES for file in held_out)


def _check_one_split(folder: Path, files: Sequence[Path], option: SourceOption, held_out: Collection[Path]) -> None:
    """Raise a ValueError if a folder has both training and evaluation files. No offer joins validation and test."""
    names = {str(file.relative_to(folder)): file for file in files}
    marked = [name for name in names if HELD_OUT.search(name.lower())]
    if not 0 < len(marked) < len(names):
        return
    validation = [names.pop(name) for name in _for_validation(marked) or marked]
    tests = [names.pop(name) for name in marked if name in names]
    if option.is_held_out:
        remedies = [_selecting(split, option) for split in (validation, tests) if split]
    else:
        training = [file for name, file in names.items() if TRAINING.search(name.lower())] or list(names.values())
        validating = f" {_selecting(validation, VALIDATION_DATA)}" if _lacks_validation(option, held_out) else ""
        remedies = [_selecting(training, option) + validating]
    raise ValueError(
        f"{folder}: it has both {option.other_data} and files such as {marked[0]}, which seem to be for evaluation. "
        f"In place of the folder, give {' or '.join(f'`{remedy}`' for remedy in remedies)} for one kind, or "
        f"`{option.naming(Path(glob.escape(str(folder)), '**', '*'))}` for all files."
    )


def _warn_of_mixed_splits(pattern: Path, files: Sequence[Path], option: SourceOption) -> None:
    """Warn if a pattern matches training and held-out files. ``**/*`` is exempt: an error suggests it to take all."""
    if len(files) < 2 or pattern.parts[-2:] == ("**", "*"):
        return
    folder = os.path.commonpath([file.absolute().parent for file in files])
    names = [str(file.absolute().relative_to(folder)) for file in files]
    held_out = [name for name in names if HELD_OUT.search(name.lower())]
    if 0 < len(held_out) < len(names):
        finding = f"it matches both {option.other_data} and {held_out[0]}, which seems to be for evaluation"
        warn_of_data(f"{pattern}: {finding}.")


def _check_one_format(folder: Path, files: Sequence[Path], option: SourceOption) -> None:
    """Raise a ValueError if a folder mixes formats, which are usually copies of the same examples, or notes."""
    suffixes = sorted({suffix_of(file) for file in files})
    if len(suffixes) > 1:
        groups = ([file for file in files if suffix_of(file) == suffix] for suffix in suffixes)
        remedies = " or ".join(f"`{_selecting(group, option)}`" for group in groups)
        raise ValueError(f"{folder}: it has files of several formats. In place of the folder, give {remedies}.")


def _selecting(files: Sequence[Path], option: SourceOption) -> str:
    """The options that name exactly these files: one pattern if there is such, and otherwise each file."""
    names = [str(file) for file in files]
    start, end = os.path.commonprefix(names), files[0].suffix  # noqa: RUF071  # a part of a name is wanted
    pattern = f"{glob.escape(start)}*{glob.escape(end)}"
    if len(files) > 1 and sorted(glob.glob(pattern)) == sorted(names):  # noqa: PTH207
        return option.naming(pattern)
    return option.naming(*names)
