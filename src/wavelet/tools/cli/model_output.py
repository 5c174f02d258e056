"""Writes the trained model to the place that ``--model`` names."""

from __future__ import annotations

import io
import itertools
import os
import tempfile
from pathlib import Path

import torch

from wavelet.jobs import Job
from wavelet.jobs.pretrained import PretrainedJob
from wavelet.tools.cli.options import CommandError, is_pretrained, output_file
from wavelet.tools.report.outputfile import OutputFile


class ModelOutput:
    """A folder for a Hugging Face model, or a file for any other ``state_dict``. It is checked before training.

    Raises:
        CommandError: it cannot be written, or it holds something and `force` is false.
    """

    def __init__(self, job: str, path: Path, *, force: bool) -> None:
        self.path = path
        self._file = None if is_pretrained(job) else output_file(path, force)
        if self._file is None:
            _check_folder(path, force)

    def write(self, job: Job) -> None:
        """Write the model of a finished run."""
        if self._file is None:
            _write_folder(job, self.path)
        else:
            _write_file(job, self._file)

    def write_unfinished(self, job: Job, step: int) -> Path:
        """Write the model of a stopped run under a new name, and return that.

        It must not pass for the finished model, replace an earlier one, or be in the way of the same command.
        """
        if self._file is not None:
            path = _unused(self.path.parent, f"{self.path.stem}-step-{step}", self.path.suffix)
            _write_file(job, OutputFile(path))
            return path
        if self.path.name in ("", "..") or not os.access(self.path.parent, os.W_OK):
            path = _unused(self.path, f"step-{step}")
        else:
            path = _unused(self.path.parent, f"{self.path.name}-step-{step}")
        _write_folder(job, path)
        return path


def _check_folder(path: Path, force: bool) -> None:
    try:
        if path.exists() and any(path.iterdir()) and not force:
            raise CommandError(f"{path} is not empty; add --force to overwrite the model in it")
        tempfile.TemporaryFile(dir=path if path.exists() else path.parent).close()
    except OSError as error:
        raise CommandError(f"--model {path} must be a folder that can be written ({error.strerror})") from error


def _unused(folder: Path, stem: str, suffix: str = "") -> Path:
    stems = itertools.chain([stem], (f"{stem}-{number}" for number in itertools.count(2)))
    paths = (folder / f"{candidate}{suffix}" for candidate in stems)
    return next(path for path in paths if not os.path.lexists(path))


def _write_file(job: Job, file: OutputFile) -> None:
    data = io.BytesIO()
    torch.save(job.model.state_dict(), data)  # its own errors do not say that the disk is full
    file.write_with(lambda path: path.write_bytes(data.getbuffer()))


def _write_folder(job: Job, folder: Path) -> None:
    """Save what ``from_pretrained`` loads. Files in `folder` are replaced only once all new ones are complete."""
    assert isinstance(job, PretrainedJob)
    folder.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder, prefix=".saving-") as staging:
        job.save_pretrained(Path(staging))
        for file in list(Path(staging).iterdir()):
            file.replace(folder / file.name)
