"""Refuses an output that would replace a command's data or a part of a model, which ``--force`` does not allow either.

Files are compared by their identity and not by their paths, so links and ``..`` make no difference.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from wavelet.jobs.data.image_files import is_image
from wavelet.jobs.data.image_tree import ImageTree
from wavelet.jobs.data.own_outputs import has_name_of_model_file, is_model_file
from wavelet.jobs.data.sources import SUFFIXES, suffix_of
from wavelet.jobs.settings import FineTuning

_DATASET_FILES = ("dataset_dict.json", "dataset_info.json")
"""The files of a saved dataset that hold no examples, but without which it cannot be loaded."""


def check_replaces_nothing(output: Path, option: str, settings: FineTuning) -> None:
    """Raise a ValueError if writing the file ``output``, which the flag ``option`` has named, would do harm."""
    target = Path(os.path.realpath(output))
    if is_model_file(output) or is_model_file(target):
        raise ValueError(f"{option} {output} is the name of a file of the model in that folder: give another file")
    if not os.path.isfile(target):  # noqa: PTH113  # that of Path raises for names that are too long
        return
    # A table can list an image anywhere, and no output is an image.
    if is_image(target) or any(_is_same(target, file) for file in _data_files(settings)):
        raise ValueError(f"{option} {output} would replace the data: give another file")


def check_outputs_of_job(files: Mapping[str, Path], model_folder: Path | None, settings: FineTuning) -> None:
    """Raise a ValueError if an output of a command that runs a job would do harm.

    Args:
        files: The path of each output file, by its flag.
        model_folder: The folder of ``--output``, if the command saves a model.
        settings: The options that name the data.
    """
    for option, output in files.items():
        check_replaces_nothing(output, option, settings)
        if model_folder and has_name_of_model_file(output) and output.resolve().parent == model_folder.resolve():
            raise ValueError(f"{option} {output} is the name of a file of the model in --output: give another file")
    if model_folder and os.path.isdir(model_folder):  # noqa: PTH112
        for file in map(Path.resolve, _data_files(settings)):
            if has_name_of_model_file(file) and _is_same(file.parent, model_folder):
                raise ValueError(f"--output {model_folder} would replace the data in {file.name}: give another folder")


def _data_files(settings: FineTuning) -> Iterator[Path]:
    """Yield the files that ``--data`` and ``--validation`` name or could give, in whichever split they are."""
    named = (settings.data, *(settings.more_data or ()), settings.validation, *(settings.more_validation or ()))
    for source in (Path(name).expanduser() for name in named if name):
        yield source
        with suppress(OSError):  # The reader reports it.
            files = ImageTree.of(source).files
            # An empty file holds no data, and a script may create its output in advance.
            yield from (file for file in files if suffix_of(file) in SUFFIXES and not _is_empty(file))
            folders = {source, *(file.parent for file in files)}
            yield from (folder / name for folder in folders for name in _DATASET_FILES)


def _is_empty(file: Path) -> bool:
    return file.is_file() and not file.stat().st_size


def _is_same(first: Path, second: Path) -> bool:
    try:
        return first.samefile(second)
    except OSError:
        return False
