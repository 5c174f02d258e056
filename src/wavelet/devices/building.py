"""Loads Wavelet's C++ libraries on first use, from the package or the cache, and compiles those that are missing."""

import ctypes
import platform
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch import processor
from wavelet._utils._torch.openmp import openmp_entry
from wavelet._utils._torch.tensors import relative_error
from wavelet._utils.native import recipe
from wavelet._utils.native.compilers import BuildFailed, Compiler, how_to_get_compiler, kernel_compilers
from wavelet._utils.text.warnings import KernelWarning, warn
from wavelet.devices import library_cache

_UNUSABLE = BuildFailed, OSError, AttributeError
"""The errors of a failed self-test, and of ``ctypes`` for a library that cannot be loaded or lacks a function."""
_TOLERANCE = 1e-5
"""The largest relative error in a self-test. Rounding gives a few times 1e-7, and a simplified exponential 0.1."""


class LoadedKernel(NamedTuple):
    """The two functions of a kernel's library, and the address of the one that starts torch's OpenMP threads."""

    run: Callable[..., None]
    workspace_size: Callable[..., int]
    run_on_threads: int


Trial = Callable[[LoadedKernel], Iterable[tuple[Tensor, Tensor]]]
"""A kernel's self-test. It makes a small call, and returns each result paired with torch's."""


def obstacle_to_kernels() -> str:
    """Return why this machine cannot run the kernels even with a compiler, or an empty string."""
    return "this build of torch has no OpenMP threads that it could use" if openmp_entry() is None else ""


def load_or_warn[Loaded](load: Callable[[], Loaded], consequence: str) -> Loaded | None:
    """Return ``load()``, or warn and return None. ``consequence`` says what then runs without the kernel."""
    try:
        return load()
    except BuildFailed as error:
        warn(f"{consequence}, which is slower, because {error}.", KernelWarning)
        return None


def load_kernel(
    source: Path, name: str, structure: type[ctypes.Structure], trial: Trial, flags: Sequence[str] = ()
) -> LoadedKernel:
    """Load the functions ``name`` and ``name_workspace`` of a source, built for this processor and compared with torch.

    ``structure`` mirrors the C++ struct that both functions take. Its size, including nested structs, must equal the
    library's ``name_call_size()``. With extra compiler ``flags``, the package's prebuilt library is not used. ``trial``
    is the kernel's self-test. It is called with the loaded kernel, and returns pairs of the kernel's result and torch's
    result, which must be close.

    Raises:
        BuildFailed: The kernel cannot be built or loaded on this machine.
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

    target, variant = recipe.this_platform(), recipe.variant_for(processor.current().vectors)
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


def load_library[Loaded](
    source: Path,
    flags: Sequence[str],
    load: Callable[[Path], Loaded],
    *,
    compilers: Sequence[Compiler],
    how_to_install: str,
    headers: Sequence[Path] = (),
) -> Loaded:
    """Try the cached and then the newly compiled libraries of a source, and return the first result of ``load``.

    Args:
        source, flags: The C++ file, and the flags to compile it with.
        load: The function that loads a library. It rejects one by raising `BuildFailed` or an error of ``ctypes``.
        compilers: The compilers in order of preference. A cached library is used even if its compiler is missing.
        how_to_install: The advice that the error message gives if no compiler is installed.
        headers: Wavelet's own headers that the source includes.

    Raises:
        BuildFailed: No library could be loaded. The message gives the first failure.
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
    """Yield the cached libraries, and then a new build in each cache folder, since a folder may forbid execution."""
    name = f"{source.stem}-{_fingerprint([*compiler.options, *flags], [source, *headers])}"
    yield from library_cache.find(name)
    if not compiler.is_installed:
        return
    yield from library_cache.store(name, compiler.build(source, flags))
    raise BuildFailed("it has no cache: set XDG_CACHE_HOME to a folder that only you may write to")


def _fingerprint(flags: Sequence[str], sources: Sequence[Path]) -> str:
    """Return the cache key: a hash of the sources, torch's version, the architecture and flags, not the compiler."""
    try:
        texts = [source.read_bytes() for source in sources]
    except OSError as error:
        raise BuildFailed(f"its source cannot be read: {error}") from error
    return library_cache.digest_of(repr([torch.__version__, platform.machine(), flags, texts]).encode())


def _compare_sizes(library: ctypes.CDLL, name: str, structure: type[ctypes.Structure]) -> None:
    """Raise if the argument struct's size differs between C++ and Python, which could crash the self-test."""
    call_size = library[f"{name}_call_size"]
    call_size.restype = ctypes.c_int64
    if call_size() != ctypes.sizeof(structure):
        raise BuildFailed(
            f"its arguments take {call_size()} bytes in C++ and {ctypes.sizeof(structure)} in Python, so set CXX to "
            "another compiler or install Wavelet again"
        )


def _compare_with_torch(kernel: LoadedKernel, trial: Trial) -> None:
    for found, wanted in trial(kernel):
        error = relative_error(found, wanted)
        if not error <= _TOLERANCE:  # NaN fails too
            raise BuildFailed(f"it differs from torch by {error:.2g}, so set CXX to another compiler")
