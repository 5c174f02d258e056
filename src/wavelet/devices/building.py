"""Compiling Wavelet's C++ sources when they are first wanted, into a cache that all processes share."""

from __future__ import annotations

import ctypes
import hashlib
import os
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from wavelet._utils._torch.threads import openmp_entry

_COMPILER_LIMIT = 120.0
"""In seconds. A build takes a few, so only a compiler that hangs reaches it."""
_KERNEL_FLAGS = ("-std=c++17", "-O3", "-ffp-contract=fast", "-fPIC", "-shared")
_INSTRUCTIONS = {"AVX2": ("-mavx2", "-mfma"), "AVX512": ("-mavx512f", "-mavx512dq", "-mfma")}
"""By torch's name for what the processor offers; NEON needs no flag. Unlike ``-march=native``, these flags tell apart
the libraries of different machines that share a cache."""


class BuildFailed(Exception):
    """A library cannot be had; the message is a sentence without its full stop."""


class LoadedKernel(NamedTuple):
    """The two functions of a kernel's library, and the address of the one that starts torch's OpenMP threads."""

    run: Callable[..., None]
    workspace_size: Callable[..., int]
    run_on_threads: int


def load_kernel(source: Path, name: str, flags: Sequence[str] = ()) -> LoadedKernel:
    """Build a source for this processor, and load its functions ``name`` and ``name_workspace``.

    Raises:
        BuildFailed: it cannot be had on this machine.
    """
    if sys.platform == "win32":
        raise BuildFailed("it is for Linux and macOS")
    run_on_threads = openmp_entry()
    if run_on_threads is None:
        raise BuildFailed("this build of torch has no OpenMP threads that it could use")
    instructions = _INSTRUCTIONS.get(torch.backends.cpu.get_cpu_capability(), ())
    path = cached_library(source, [*_KERNEL_FLAGS, *instructions, *flags])
    try:
        library = ctypes.CDLL(str(path))
        run, workspace_size = library[name], library[f"{name}_workspace"]
    except (OSError, AttributeError) as error:
        raise BuildFailed(f"it cannot be loaded: {error}") from error
    run.restype = None
    workspace_size.restype = ctypes.c_int64
    return LoadedKernel(run, workspace_size, run_on_threads)


def find_compiler() -> list[str] | None:
    """The command of a C++ compiler: ``$CXX`` (with its arguments), g++ or clang++."""
    candidates = (shlex.split(os.environ.get("CXX", "")), ["g++"], ["clang++"])
    return next((command for command in candidates if command and shutil.which(command[0])), None)


def cached_library(source: Path, flags: Sequence[str], headers: Sequence[Path] = ()) -> Path:
    """Return the shared library of a source file, and build it unless the cache has it.

    Raises:
        BuildFailed: there is no compiler, the source does not compile, or the cache cannot be used.
    """
    compiler = find_compiler()
    if compiler is None:
        raise BuildFailed("there is no C++ compiler: install g++")
    command = [*compiler, str(source), *flags]
    try:
        target = _cache() / f"{source.stem}-{_fingerprint(command, [source, *headers])}.so"
        exists = target.exists()
    except (OSError, RuntimeError) as error:
        raise BuildFailed(f"its cache folder cannot be read: {error}") from error
    if not exists:
        _build(command, target)
    return target


def _fingerprint(command: list[str], sources: Sequence[Path]) -> str:
    """Changes with the sources, the torch, the architecture, the compiler and its flags."""
    digest = hashlib.sha256("\0".join([torch.__version__, platform.machine(), *command]).encode())
    for source in sources:
        digest.update(source.read_bytes())
    return digest.hexdigest()[:16]


def _cache() -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base, "wavelet")


def _build(command: list[str], target: Path) -> None:
    """Under a name of its own first: other processes may build too, and a build may be interrupted."""
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=target.parent, prefix="build-") as folder:
            output = Path(folder, target.name)
            full = [*command, "-o", str(output)]
            done = subprocess.run(full, capture_output=True, text=True, timeout=_COMPILER_LIMIT, check=False)
            if done.returncode != 0:
                errors = [line.strip() for line in done.stderr.splitlines() if "error" in line] or [done.stderr.strip()]
                raise BuildFailed(f"{command[0]} failed: {errors[0]}")
            output.replace(target)
    except (OSError, RuntimeError, subprocess.TimeoutExpired) as error:  # RuntimeError: no home folder
        raise BuildFailed(f"it could not be built: {error}") from error
