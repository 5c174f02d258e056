"""The pool: a CPU allocator for torch with one heap for all threads. It is compiled on first use.

Waves free in one thread what another allocated. glibc keeps a heap for each thread, so one wave cannot reuse what the
other has freed, and resident memory is a multiple of what is allocated. The pool (``pool.hpp``) gives
blocks from 64 KiB on from one heap, best fit. It needs Linux and a C++ compiler. The default runtime uses it while an
engine is open; ``WAVELET_CPU_ALLOCATOR=pool`` keeps it for the whole process, and ``system`` turns it off.
"""

import contextlib
import ctypes
import functools
import logging
import os
import platform
import sys
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch

from wavelet._utils.native.compilers import BuildFailed, system_compilers
from wavelet._utils.text.warnings import AllocatorWarning, warn
from wavelet.devices.building import load_library

VARIABLE = "WAVELET_CPU_ALLOCATOR"

_FOLDER = Path(__file__).parent

_KNOWN = ("tcmalloc", "jemalloc", "mimalloc")

_library: ctypes.CDLL | None = None
_lock = threading.RLock()
_users: set[object] = set()
_PROCESS = object()
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


class PoolStats(NamedTuple):
    """The pool's memory use in bytes, excluding what was allocated before the pool was installed.

    ``allocated`` is the current total, including small blocks, and ``peak`` is its maximum since the last reset.
    ``reserved`` is what the pool holds for blocks of 64 KiB and more.
    """

    allocated: int
    peak: int
    reserved: int


class PoolUnavailable(Exception):
    """The pool cannot be built or installed. The message is a clause, for use inside a longer sentence."""


def install_from_environment() -> None:
    """Install the pool allocator if ``WAVELET_CPU_ALLOCATOR`` is ``pool``, and warn once if that fails.

    Raises:
        ValueError: The variable is set to something other than ``pool`` or ``system``.
    """
    wanted = os.environ.get(VARIABLE, "system")
    if wanted not in ("pool", "system"):
        raise ValueError(f"{VARIABLE}={wanted!r} is not known: use 'pool' or 'system'.")
    if wanted == "pool" and _PROCESS not in _users:
        _install_or_warn()


def install_pool() -> None:
    """Make torch allocate all CPU memory from the pool from now on. It is best called before the model is built.

    Raises:
        PoolUnavailable: The machine is not x86-64 Linux, or the pool cannot be compiled.
    """
    _use_pool(_PROCESS)


class MemoryReuse:
    """Lets one wave reuse the memory that another has freed, from `start` until `stop` or garbage collection."""

    def __init__(self) -> None:
        self._user, self._is_started = object(), False
        self.stop = weakref.finalize(self, _leave_pool, self._user)

    def start(self) -> None:
        """Use the pool, or tune glibc where it cannot be built, unless the user has chosen an allocator."""
        if self._is_started:
            return
        self._is_started = True
        if VARIABLE in os.environ or allocator_in_use() in _KNOWN:
            return
        try:
            _use_pool(self._user)
        except PoolUnavailable as error:
            logging.getLogger("wavelet").info("The pool allocator is not used, because %s.", error)
            if standard_allocator() == "glibc":  # one heap for all threads, which keeps what is freed
                for option, value in ((_M_ARENA_MAX, 1), (_M_MMAP_THRESHOLD, 2**25), (_M_TRIM_THRESHOLD, 2**29)):
                    ctypes.CDLL(None).mallopt(option, value)


def _use_pool(user: object) -> None:
    global _library
    with _lock:
        if _library is None:
            library = _load(find_or_build())
            if not library.wavelet_pool_install():
                raise PoolUnavailable("torch has an allocator of a higher priority, or there are no addresses left")
            _library = library
        if not _users:
            give_back()  # the pool cannot reuse what glibc has kept, as from loading a model
        _users.add(user)
        _library.wavelet_pool_enable(True)


def _leave_pool(user: object) -> None:
    with _lock:
        if _library is not None and _users == {user}:
            _library.wavelet_pool_enable(False)
            give_back()
        _users.discard(user)


def pool_in_use() -> bool:
    """Whether torch allocates from the pool."""
    return bool(_users)


def standard_allocator() -> str:
    """The name of the C library's own allocator: `glibc`, or `system` elsewhere."""
    return "glibc" if platform.libc_ver()[0] == "glibc" else "system"


def allocator_in_use() -> str:
    """Return the name of this process's allocator: the pool, a loaded library such as tcmalloc, or the C library's."""
    if pool_in_use():
        return "wavelet's pool"
    try:
        loaded = Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return standard_allocator()
    return next((name for name in _KNOWN if f"lib{name}" in loaded), standard_allocator())


def pool_stats() -> PoolStats | None:
    """Return the pool's exact memory use, or None if the pool is not in use."""
    if _library is None or not _users:
        return None
    numbers = (ctypes.c_size_t * 3)()
    _library.wavelet_pool_stats(numbers)
    return PoolStats(*numbers)


def reset_peak() -> None:
    """Reset the pool's peak to the bytes that are allocated now. Without the pool, do nothing."""
    if _library is not None:
        _library.wavelet_pool_reset_peak()


def give_back() -> None:
    """Release the free pages of the pool and of glibc to the operating system. Without the pool, do nothing."""
    if _library is not None:
        _library.wavelet_pool_give_back()
        if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
            trim(0)


def find_or_build() -> Path:
    """Return the path of the pool's library, beside this file or in the cache. Compile it if there is none.

    Raises:
        PoolUnavailable: The machine is not x86-64 Linux, or the pool cannot be compiled.
    """
    if not sys.platform.startswith("linux"):
        raise PoolUnavailable("it is for Linux")
    if platform.machine() != "x86_64":  # torch for AArch64 has its own malloc, whose blocks the pool could not free
        raise PoolUnavailable(f"it is tested only on x86-64, and this machine is {platform.machine()}")
    built = next(_prebuilt(), None)
    if built is not None:
        return built
    try:
        return load_library(
            _FOLDER / "pool.cpp",
            _flags(),
            _if_loadable,
            compilers=system_compilers(),  # it shares exceptions with torch, so it needs the system's C++ library
            how_to_install="install g++",
            headers=[_FOLDER / "pool.hpp"],
        )
    except BuildFailed as error:
        raise PoolUnavailable(str(error)) from error


@functools.cache
def _install_or_warn() -> None:
    try:
        install_pool()
    except PoolUnavailable as error:
        warn(f"{VARIABLE}=pool: {error}; the system's allocator stays.", AllocatorWarning)


def _prebuilt() -> Iterator[Path]:
    """Yield the libraries beside this file that match torch's version, since its allocator interface may change."""
    for path in sorted(_FOLDER.glob("pool*.so")):
        with contextlib.suppress(PoolUnavailable):
            if _load(path).wavelet_pool_torch().decode() == _torch_version():
                yield path


def _if_loadable(path: Path) -> Path:
    ctypes.CDLL(str(path))
    return path


def _load(path: Path) -> ctypes.CDLL:
    try:
        library = ctypes.CDLL(str(path))
        library.wavelet_pool_torch.restype = ctypes.c_char_p
        library.wavelet_pool_enable.argtypes = [ctypes.c_bool]
        library.wavelet_pool_install.restype = ctypes.c_bool
    except (OSError, AttributeError) as error:
        raise PoolUnavailable(f"it cannot be loaded: {error}") from error
    return library


def _flags() -> list[str]:
    """Return the compiler's flags for the pool, without ``torch.utils.cpp_extension``, which needs setuptools."""
    torch_folder = Path(torch.__file__).parent
    return [
        *("-std=c++20", "-O2", "-fno-fast-math"),
        f"-D_GLIBCXX_USE_CXX11_ABI={int(torch.compiled_with_cxx11_abi())}",
        f'-DWAVELET_TORCH="{_torch_version()}"',
        *("-isystem", str(_header_folder(torch_folder))),
        *(f"-L{torch_folder / 'lib'}", "-lc10"),
    ]


def _header_folder(torch_folder: Path) -> Path:
    """Find torch's headers. Pip installs them inside the package, and conda in the environment's ``include``."""
    folders = [Path(root, "include") for root in (torch_folder, sys.prefix, sys.base_prefix)]
    return next((folder for folder in folders if (folder / "c10/core/Allocator.h").exists()), folders[0])


def _torch_version() -> str:
    return torch.__version__.partition("+")[0]


INSTALL_TCMALLOC = "apt-get install libtcmalloc-minimal4"

_NAMES = ("libtcmalloc_minimal.so.4", "libtcmalloc.so.4")
_FOLDERS = ("/usr/lib", f"/usr/lib/{platform.machine()}-linux-gnu", "/usr/lib64", "/usr/local/lib", "/lib64")


def find_tcmalloc() -> Path | None:
    """Return the path of tcmalloc if it is in one of Linux's usual library folders, or None."""
    if not sys.platform.startswith("linux"):
        return None
    candidates = (Path(folder, name) for name in _NAMES for folder in _FOLDERS)
    return next((path for path in candidates if path.exists()), None)
