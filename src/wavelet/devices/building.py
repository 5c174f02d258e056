"""Loading Wavelet's C++ sources when they are first wanted: from the package, from the cache, or else built into it."""

from __future__ import annotations

import ctypes
import platform
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor

from wavelet._utils._torch.processor import openmp_entry
from wavelet._utils.native import recipe
from wavelet._utils.native.compilers import BuildFailed as BuildFailed  # noqa: PLC0414  (released under this module)
from wavelet._utils.native.compilers import Compiler, how_to_get_compiler, kernel_compilers
from wavelet._utils.native.compilers import find_compiler as find_compiler  # noqa: PLC0414  (likewise)
from wavelet.devices import library_cache

_Loaded = TypeVar("_Loaded")

_UNUSABLE = BuildFailed, OSError, AttributeError
"""What a trial raises, and what ``ctypes`` does for a library that it cannot load or that lacks a function."""
_TOLERANCE = 1e-5
"""Of a kernel's relative error in its trial. Rounding gives a few times 1e-7, and a simplified exponential 0.1."""


class LoadedKernel(NamedTuple):
    """The two functions of a kernel's library, and the address of the one that starts torch's OpenMP threads."""

    run: Callable[..., None]
    workspace_size: Callable[..., int]
    run_on_threads: int


Trial = Callable[[LoadedKernel], Iterable[tuple[Tensor, Tensor]]]
"""Makes a small call of a kernel, and returns each of its results together with torch's."""


def obstacle_to_kernels() -> str:
    """Return why no compiler could give this machine a kernel, or an empty string."""
    return "this build of torch has no OpenMP threads that it could use" if openmp_entry() is None else ""


def load_kernel(
    source: Path, name: str, structure: type[ctypes.Structure], trial: Trial, flags: Sequence[str] = ()
) -> LoadedKernel:
    """Load the functions ``name`` and ``name_workspace`` of a source, built for this processor and compared with torch.

    ``structure`` is Python's copy of their argument. With those nested in it, it must have ``name_call_size()`` bytes.
    With further ``flags`` for the compiler, the package's own library is not used.

    Raises:
        BuildFailed: it cannot be had on this machine.
    """
    if obstacle := obstacle_to_kernels():
        raise BuildFailed(obstacle)
    run_on_threads = openmp_entry()
    assert run_on_threads is not None

    def load(path: Path) -> LoadedKernel:
        library = ctypes.CDLL(str(path))
        _compare_sizes(library, name, structure)
        run, workspace_size = library[name], library[f"{name}_workspace"]
        run.restype = None
        workspace_size.restype = ctypes.c_int64
        kernel = LoadedKernel(run, workspace_size, run_on_threads)
        # A new thread has none of the caller's modes, hooks, autocast or default device, and shows nothing to them.
        with ThreadPoolExecutor(1) as thread:
            thread.submit(_compare_with_torch, kernel, trial).result()
        return kernel

    target, variant = recipe.this_platform(), recipe.variant_for(torch.backends.cpu.get_cpu_capability())
    cause = recipe.why_not_packaged()
    if target and not flags and (packaged := recipe.packaged_path(source, variant, target)).exists():
        try:
            return load(packaged)
        except _UNUSABLE as error:
            cause = f"the library that came with Wavelet cannot be used ({error})"
    try:
        return load_library(
            source,
            [*recipe.flags_for(variant, target), *flags],
            load,
            compilers=kernel_compilers(),
            how_to_install=how_to_get_compiler(),
            headers=recipe.headers_of(source),
        )
    except BuildFailed as error:
        raise BuildFailed(f"{cause}, and {error}" if cause else str(error)) from error


def load_library(
    source: Path,
    flags: Sequence[str],
    load: Callable[[Path], _Loaded],
    *,
    compilers: Sequence[Compiler],
    how_to_install: str,
    headers: Sequence[Path] = (),
) -> _Loaded:
    """Return what ``load`` makes of the first library of a source that it accepts.

    Args:
        source, flags: for the compiler.
        load: refuses a library by raising `BuildFailed`, or what ``ctypes`` raises.
        compilers: in the order of preference. What one has left in the cache is used even if it is not installed.
        how_to_install: the remedy if none is installed.
        headers: those of Wavelet's that the source includes.

    Raises:
        BuildFailed: with the first thing that went wrong.
    """
    failures: list[str] = []
    for compiler in compilers:
        try:
            for path in _libraries(compiler, source, flags, headers):
                try:
                    return load(path)
                except _UNUSABLE as error:
                    failures.append(f"its library cannot be used: {error}")
        except BuildFailed as error:
            failures.append(str(error))
    if not any(compiler.is_installed for compiler in compilers):
        raise BuildFailed(f"there is no C++ compiler: {how_to_install}")
    raise BuildFailed(failures[0])


def _libraries(compiler: Compiler, source: Path, flags: Sequence[str], headers: Sequence[Path]) -> Iterator[Path]:
    """Yield those in the cache, and then a new one in each of its folders, since one may forbid running code."""
    name = f"{source.stem}-{_fingerprint([*compiler.options, *flags], [source, *headers])}"
    yield from library_cache.find(name)
    if not compiler.is_installed:
        return
    yield from library_cache.store(name, compiler.build(source, flags))
    raise BuildFailed("it has no cache: set XDG_CACHE_HOME to a folder that only you may write to")


def _fingerprint(flags: Sequence[str], sources: Sequence[Path]) -> str:
    """Changes with the sources, the torch, the architecture and the flags, but not with the compiler's name."""
    try:
        texts = [source.read_bytes() for source in sources]
    except OSError as error:
        raise BuildFailed(f"its source cannot be read: {error}") from error
    return library_cache.digest_of(repr([torch.__version__, platform.machine(), flags, texts]).encode())


def _compare_sizes(library: ctypes.CDLL, name: str, structure: type[ctypes.Structure]) -> None:
    """This comes before the trial, in which a kernel that misreads its pointers would crash the process."""
    call_size = library[f"{name}_call_size"]
    call_size.restype = ctypes.c_int64
    if call_size() != ctypes.sizeof(structure):
        raise BuildFailed(
            f"its arguments take {call_size()} bytes in C++ and {ctypes.sizeof(structure)} in Python, so set CXX to "
            "another compiler or install Wavelet again"
        )


def _compare_with_torch(kernel: LoadedKernel, trial: Trial) -> None:
    for found, wanted in trial(kernel):
        error = float((found - wanted).detach().norm() / wanted.detach().norm())
        if not error <= _TOLERANCE:  # NaN fails too
            raise BuildFailed(f"it differs from torch by {error:.2g}, so set CXX to another compiler")
