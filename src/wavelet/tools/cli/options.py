"""The options, usage errors and job loading that several commands share."""

from __future__ import annotations

import contextlib
import enum
import itertools
import os
import sys
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from wavelet.jobs.catalogue import JOBS
from wavelet.tools.cli.ranks import is_first, num_ranks
from wavelet.tools.report.machine import machine, versions
from wavelet.tools.report.outputfile import JsonFile, OutputFile

if TYPE_CHECKING:
    from wavelet.jobs import FineTuning, Job
    from wavelet.jobs.settings import TrainingData

FINE_TUNING: ContextVar[FineTuning | None] = ContextVar("fine_tuning", default=None)
"""The running command's fine-tuning options, such as ``--data``, or None if it was given none."""


class CommandError(Exception):
    """A usage error, whose message is one sentence for the user."""


class RuleOption(enum.StrEnum):
    """The update rules, the default first."""

    synchronous = "synchronous"
    predicted = "predicted"
    neighbour = "neighbour"
    delayed = "delayed"


class StreamsOption(enum.StrEnum):
    """Where the waves launch their kernels on a GPU."""

    auto = "auto"
    separate = "separate"
    shared = "shared"


class Experiment(enum.StrEnum):
    """The kinds of parallelism that the paper measures."""

    data = "data"
    model = "model"


JobName = Annotated[
    str, typer.Argument(metavar="JOB", help="A built-in job, path.py, path.py:function, or a Hugging Face model.")
]
Seed = Annotated[int, typer.Option(min=0, max=2**32 - 1, help="Seed for all random generators.")]
BatchSize = Annotated[int | None, typer.Option(min=1, help="Samples per batch.", show_default="the job's own")]
Json = Annotated[Path | None, typer.Option("--json", metavar="FILE", help="Write the results as JSON.")]
Report = Annotated[Path | None, typer.Option("--report", metavar="FILE", help="Write an HTML report.")]
Force = Annotated[bool, typer.Option("--force", help="Overwrite existing files.")]
Threads = Annotated[
    int | None, typer.Option(min=1, max=1024, help="Intra-op threads.", show_default="OMP_NUM_THREADS, or all cores")
]
Device = Annotated[str | None, typer.Option(help="cpu, cuda, or cuda:1.", show_default="cpu")]
Accumulate = Annotated[int, typer.Option(min=1, help="Batches to accumulate per update.")]


@contextlib.contextmanager
def refusing(*kinds: type[Exception]) -> Iterator[None]:
    """Re-raise these exception types as `CommandError`. Their messages must be written for users."""
    try:
        yield
    except kinds as error:
        raise CommandError(str(error)) from error


def json_file(path: Path | None, force: bool) -> JsonFile | None:
    """Return the JSON file for a command's results, or None without a path. The path is checked before any work.

    Raises:
        CommandError: The file cannot be written, or it exists and `force` is false.
    """
    if path is None:
        return None
    with refusing(ValueError):
        return JsonFile(path, force=force)


def output_file(path: Path | None, force: bool) -> OutputFile | None:
    """Return an output file, or None without a path. The path is checked as in `json_file`."""
    if path is None:
        return None
    with refusing(ValueError):
        return OutputFile(path, force=force)


def set_threads(threads: int | None) -> None:
    """Set the intra-op threads, flush denormals and install any requested allocator, before a job is loaded.

    Raises:
        CommandError: The environment asks for an unknown allocator.
    """
    import rich.style  # noqa: F401  # its import draws from Python's generator, so do it before seeding or resuming
    import torch

    from wavelet.devices.allocator import install_from_environment

    with refusing(ValueError):
        install_from_environment()
    torch.set_flush_denormal(True)
    if threads:
        torch.set_num_threads(threads)


def choose_device(wanted: str | None) -> str:
    """Validate ``--device``, make it the current device, and return its name. Each rank gets its own GPU.

    Raises:
        CommandError: The device's name is invalid, or the GPU does not exist.
    """
    import torch

    if wanted in (None, "cpu"):
        return "cpu"
    num_gpus = torch.cuda.device_count()
    kind, _, index = wanted.partition(":")
    if kind != "cuda" or (wanted != "cuda" and not index.isdecimal()):
        raise CommandError(f"--device {wanted} is not known: give cpu, cuda, or a GPU by its number, as cuda:1")
    if index and num_ranks() > 1:
        raise CommandError(f"--device {wanted} would be the same GPU for all ranks: give --device cuda")
    number = int(index or (os.environ.get("LOCAL_RANK", "0") if num_ranks() > 1 else "0"))
    if number >= num_gpus:
        raise CommandError(f"--device {wanted} needs GPU number {number}, and torch sees {num_gpus or 'none'} here")
    torch.cuda.set_device(number)
    return f"cuda:{number}"


def waves_to_measure(text: str) -> tuple[int, ...]:
    """Parse a list of wave counts such as ``1,2``.

    Raises:
        CommandError: An item is not a number from 1 to 3.
    """
    parts = [part.strip() for part in text.split(",")]
    if any(part not in ("1", "2", "3") for part in parts):
        raise CommandError(f"--waves {text} makes no sense: give numbers from 1 to 3, such as 1,2")
    return tuple(sorted({int(part) for part in parts}))


def first_batches(job: Job, count: int) -> list[Any]:
    """Return the first `count` batches of a job, or all its batches if there are fewer.

    Raises:
        ValueError: The job's loader is empty.
    """
    batches = list(itertools.islice(job.loader, count))
    if not batches:
        raise ValueError("the job's loader has no batch")
    return batches


def about(job: Job, seed: int) -> dict[str, Any]:
    """Return the JSON fields that describe a job's settings, the machine and the versions."""
    import torch

    setting: dict[str, Any] = {"job": job.name, "seed": seed, "samples_per_batch": job.samples_per_batch}
    setting["threads"] = torch.get_num_threads()
    setting["device"] = str(next(job.model.parameters()).device)
    return {**setting, "machine": machine(), "versions": versions()}


def given(context: typer.Context, *names: str) -> list[str]:
    """Return which of the options `names` were given on the command line, each spelled as ``--some-name``."""
    sources = {name: context.get_parameter_source(name) for name in names}
    return [
        f"--{name.replace('_', '-')}" for name, source in sources.items() if source and source.name == "COMMANDLINE"
    ]


def is_pretrained(spec: str) -> bool:
    """Whether the running command takes `spec` as a job on a pretrained model."""
    return spec in JOBS or FINE_TUNING.get() is not None


def load_job(
    spec: str, *, seed: int, batch_size: int | None, device: str | None = "cpu", data: TrainingData | None = None
) -> Job:
    """Load a built-in job, a job file or a pretrained model onto the requested device.

    Raises:
        CommandError: The job or device does not exist, the batch size is invalid, or the job's data is not installed.
        JobFileError: The job file raised an exception.
    """
    import torch

    import wavelet.jobs

    chosen = choose_device(device)
    with refusing(ValueError, ImportError):
        job = wavelet.jobs.load(
            spec, seed=seed, batch_size=batch_size, device=chosen, fine_tuning=FINE_TUNING.get(), data=data
        )
    if device is None and torch.cuda.device_count() and next(job.model.parameters()).is_cpu and is_first():
        print("wavelet: this runs on the CPU, and there is a GPU: --device cuda uses it.", file=sys.stderr)
    return job


def names_in(option: str, text: str, known: Sequence[str]) -> list[str]:
    """Parse the comma-separated value of `option`, and drop duplicates.

    Raises:
        CommandError: A name is not among `known`.
    """
    names = list(dict.fromkeys(name.strip() for name in text.split(",")))
    for name in names:
        if name not in known:
            raise CommandError(f"{option} {text}: {name!r} is not one of {', '.join(known)}")
    return names
