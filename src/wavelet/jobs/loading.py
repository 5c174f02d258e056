"""Loads a job from a built-in name, ``path.py``, ``path.py:function`` or a Hugging Face model.

Two kinds of jobs have names. A *built-in job*, such as ``char-gpt``, trains a small model from scratch. A *named job*,
such as ``minilm``, is a preset that fine-tunes a pretrained model.
"""

import multiprocessing.context
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from difflib import get_close_matches
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any, cast
from weakref import WeakSet

from wavelet._utils.phases import Phase, in_phase
from wavelet._utils.signatures import signature_of
from wavelet._utils.text.warnings import TrainingWarning, warn
from wavelet.jobs.catalogue import JOBS, is_named_job, names
from wavelet.jobs.errors import JobFileError
from wavelet.jobs.images import image_job
from wavelet.jobs.job import Job, set_seeds
from wavelet.jobs.pretrained import text_job
from wavelet.jobs.settings import FineTuning, TrainingData
from wavelet.jobs.suite import named_job

_job_modules: WeakSet[ModuleType] = WeakSet()
"""The job files that have been run. A later one may take the name of one of these, but of no other module."""
_start_methods_of_jobs: set[str] = set()
"""The start method that the last job file has chosen, if any."""


def built_in(name: str) -> Callable[..., Job]:
    """The function ``job(*, seed, batch_size)`` that makes the built-in job `name`."""
    module = import_module(f"wavelet.jobs.{'characters' if name.startswith('char') else 'digits'}")
    return cast("Callable[..., Job]", getattr(module, name.replace("-", "_")))


def load(
    spec: str,
    *,
    seed: int = 0,
    batch_size: int | None = None,
    device: str = "cpu",
    fine_tuning: FineTuning | None = None,
    data: TrainingData | None = None,
) -> Job:
    """Make the job that `spec` names.

    The global random generators of PyTorch, NumPy and Python are set to `seed` first. A job file is run as an import
    would run it, with its folder first on ``sys.path``; the folder stays there, so that later imports work too.

    Args:
        spec: A built-in or named job, ``path.py`` (its function ``job``) or ``path.py:function``; with `fine_tuning`,
            the name or folder of a Hugging Face model.

    Keyword Args:
        seed: A seed from 0 to 2**32 - 1. It becomes `Job.seed`, and is passed to a job function that takes ``seed``.
        batch_size: The batch size per rank, for a job function that takes ``batch_size``. None keeps the job's default.
        device: Where to move the model and the optimizer's state; ``"cpu"`` leaves them where the job has put them.
        fine_tuning: The data and settings for a pretrained model.
        data: The result of ``fine_tuning.read_data()``, if the caller has already read the data.

    Raises:
        ValueError: The job, file or function does not exist, the function has the wrong signature or does not return a
            `Job`, or an argument is out of range.
        JobFileError: The job file raised an exception.
    """
    if batch_size is not None and (not isinstance(batch_size, int) or isinstance(batch_size, bool) or batch_size < 1):
        raise ValueError(f"batch_size={batch_size!r} is not possible: give a whole number from 1.")
    set_seeds(seed)
    if is_named_job(spec, fine_tuning):
        if fine_tuning and fine_tuning.more_data:
            raise ValueError(f"The job {spec} takes one --data folder. If it is your model's folder, write ./{spec}.")
        return _on(device, named_job(spec, fine_tuning, seed=seed, batch_size=batch_size))
    if fine_tuning is not None:
        if spec in names() or spec.endswith(".py") or ".py:" in spec:
            raise ValueError(f"{spec} has its own data and settings: --data and its options need a Hugging Face model.")
        if fine_tuning.data is None:
            raise ValueError(f"The model {spec} needs texts or images to train on: give --data FILE.")
        data = data or fine_tuning.read_data(spec)
        make_job = image_job if data.examples.are_images else text_job
        return _on(device, make_job(spec, data, fine_tuning, seed=seed, batch_size=batch_size))
    return _on(device, _from_code(spec, seed, batch_size))


@in_phase(Phase.LOADING)
def _from_code(spec: str, seed: int, batch_size: int | None) -> Job:
    if spec in names():
        function = built_in(spec)
        return function(**_arguments(function, spec, seed, batch_size))
    path, name = _split(spec)
    with _choosing_start_method():
        function, what = _find(path, name), f"{name}() in {path}"
        arguments = _arguments(function, what, seed, batch_size)
        set_seeds(seed)
        with _blaming(path):
            job = function(**arguments)
    if not isinstance(job, Job):
        raise ValueError(f"{what} returned an object of type {type(job).__name__}: let it return a wavelet.Job.")
    if not any(module.training for module in job.model.modules()):
        warn(
            f"the model of {what} is in evaluation mode, as from_pretrained returns it, so it trains without dropout "
            "and with fixed BatchNorm statistics. Unless you mean that, call model.train() in the job.",
            TrainingWarning,
        )
    return replace(job, seed=seed, name=job.name or path.stem)


def _on(device: str, job: Job) -> Job:
    if device != "cpu":
        job.model.to(device)
        if job.optimizer.state:
            job.optimizer.load_state_dict(job.optimizer.state_dict())  # moves the state to the parameters' device
    return job


def _split(spec: str) -> tuple[Path, str]:
    path, name = (spec, "job") if spec.endswith(".py") else spec.rpartition(":")[::2]
    if not path.endswith(".py"):
        nearest = get_close_matches(spec, [*names(), *JOBS], n=1)
        hint = f" (did you mean {nearest[0]}?)" if nearest else ""
        raise ValueError(
            f"A Hugging Face model needs --data FILE. If {spec!r} is not one{hint}, name one of {', '.join(names())}, "
            "or a file as path.py or path.py:function."
        )
    return Path(path), name


def _find(path: Path, name: str) -> Callable[..., Any]:
    if not path.is_file():
        raise ValueError(f"There is no file {path}: give the path of a Python file that has a function {name}().")
    module = _run(path.resolve())
    function = getattr(module, name, None)
    if not callable(function):
        raise ValueError(f"{path} has no function {name!r}: write one, or name another as {path}:function.")
    return function  # type: ignore[no-any-return]  # callable() tells nothing about what it returns


def _run(path: Path) -> ModuleType:
    folder = str(path.parent)
    if sys.path[:1] != [folder]:
        sys.path.insert(0, folder)
    spec = spec_from_file_location(_module_name(path), path)
    assert spec is not None and spec.loader is not None
    module = module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses and pickle look up a class's module by name
    _job_modules.add(module)
    with _blaming(path):
        spec.loader.exec_module(module)
    return module


def _module_name(path: Path) -> str:
    """Return the name under which a spawned worker can import the file, unless another module has that name."""
    is_taken = path.stem in sys.modules and sys.modules[path.stem] not in _job_modules
    return f"wavelet_job_{path.stem}" if is_taken or "." in path.stem else path.stem


@contextmanager
def _choosing_start_method() -> Iterator[None]:
    """Surround a job file's code, which may call ``set_start_method`` each time that a command loads it."""
    _fork_by_default()
    if multiprocessing.get_start_method(allow_none=True) in _start_methods_of_jobs:
        multiprocessing.set_start_method(None, force=True)
    _start_methods_of_jobs.clear()
    is_open = multiprocessing.get_start_method(allow_none=True) is None  # or the calling program has chosen
    try:
        yield
    finally:
        if is_open and (chosen := multiprocessing.get_start_method(allow_none=True)):
            _start_methods_of_jobs.add(chosen)


def _fork_by_default() -> None:
    """Start a loader's workers as forks of this process, where Python's default is a fork server.

    That server's processes cannot get the job file's lambdas or local classes. They also lack this process's signal
    handlers, so the Ctrl-C that should save a run would end them.
    """
    if multiprocessing.get_all_start_methods()[0] == "forkserver":
        # Only the default changes. After `set_start_method`, the job file's own call of that function would raise.
        context: Any = multiprocessing.context._default_context
        context._default_context = multiprocessing.get_context("fork")
        if multiprocessing.get_start_method(allow_none=True) == "forkserver":
            # Making a lock settles the start method on the default of that moment, so let it be chosen again.
            # In `wavelet bench`, the progress bar of an earlier job's download may have made one.
            multiprocessing.set_start_method(None, force=True)


@contextmanager
def _blaming(path: Path) -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:
        raise JobFileError(f"{path.name} raised {type(error).__name__}: {error}") from error


def _arguments(function: Callable[..., Any], what: str, seed: int, batch_size: int | None) -> dict[str, int]:
    signature = signature_of(function)
    parameters = signature.parameters.values()
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    arguments = {"seed": seed} if takes_any or "seed" in signature.parameters else {}
    if batch_size is not None:
        if not takes_any and "batch_size" not in signature.parameters:
            raise ValueError(f"{what} takes no batch_size: add the argument, or leave the batch size to the job.")
        arguments["batch_size"] = batch_size
    try:
        signature.bind(**arguments)
    except TypeError as error:
        raise ValueError(f"{what} cannot be called ({error}): it is given seed and batch_size by name.") from None
    return arguments
