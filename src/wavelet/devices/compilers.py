"""Finding the C++ compilers of this machine, and building a shared library with one."""

from __future__ import annotations

import importlib.util
import os
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from wavelet._utils.phases import Phase, in_phase

_TIME_LIMIT = 120.0
"""In seconds. A build takes a few, so only a compiler that hangs reaches it."""
_FOR_THIS_PROCESSOR = ("-march=native", "-mcpu=native", "-xHost")
"""These are dropped from ``$CXX``, since machines that share a cache would load instructions that they lack."""


class BuildFailed(Exception):
    """A library cannot be had; the message is a sentence without its full stop."""


@dataclass(frozen=True)
class Compiler:
    """A program that takes the flags of GCC, and the user's options for it."""

    program: str
    options: tuple[str, ...] = ()

    @property
    def is_installed(self) -> bool:
        """Whether the program can be started."""
        return shutil.which(self.program) is not None

    @in_phase(Phase.BUILDING_KERNELS)
    def build(self, source: Path, flags: Sequence[str]) -> bytes:
        """Return the contents of a source's shared library.

        Raises:
            BuildFailed: the compiler fails, hangs or has no folder to work in.
        """
        try:
            with tempfile.TemporaryDirectory(prefix="wavelet-build-") as folder:
                library = Path(folder, "library.so")
                self._write(library, source, flags)
                return library.read_bytes()
        except (OSError, subprocess.TimeoutExpired) as error:
            raise BuildFailed(f"it could not be built: {error}") from error

    def _write(self, library: Path, source: Path, flags: Sequence[str]) -> None:
        self._run([*self.options, str(source), *flags, "-fPIC", "-shared", "-o", str(library)])

    def _run(self, arguments: Sequence[str], **variables: str) -> None:
        done = subprocess.run(
            [self.program, *arguments],
            env=os.environ | variables,
            capture_output=True,
            errors="replace",
            timeout=_TIME_LIMIT,
            check=False,
        )
        if done.returncode != 0:
            errors = (line.strip() for line in done.stderr.splitlines() if "error" in line)
            cause = next(errors, done.stderr.strip() or f"exit code {done.returncode}")
            raise BuildFailed(f"{self.program} failed: {cause}")


class Zig(Compiler):
    """The Clang inside Zig, for sources that need only the headers of the C++ library."""

    def _write(self, library: Path, source: Path, flags: Sequence[str]) -> None:
        folder, compiled = str(library.parent), str(library.with_suffix(".o"))
        caches = {"ZIG_GLOBAL_CACHE_DIR": folder, "ZIG_LOCAL_CACHE_DIR": folder}  # its default is in the home folder
        # With a target, Zig uses its own headers, and only the instructions that the flags name.
        target = ("-target", f"{platform.machine()}-linux-gnu")
        self._run(["c++", *target, str(source), *flags, "-fPIC", "-fno-exceptions", "-c", "-o", compiled], **caches)
        # Zig would take over a minute to build its runtime libraries. The process already has what a kernel calls.
        self._run(["cc", *target, compiled, "-shared", "-nostdlib", "-s", "-o", str(library)], **caches)


def system_compilers() -> list[Compiler]:
    """Return ``$CXX``, g++ and clang++, whether or not they are installed."""
    usual = [Compiler("g++"), Compiler("clang++")]
    try:
        program, *options = shlex.split(os.environ.get("CXX", ""))
    except ValueError:  # it is empty, or has an unbalanced quote
        return usual
    chosen = Compiler(program, tuple(option for option in options if option not in _FOR_THIS_PROCESSOR))
    return list(dict.fromkeys([chosen, *usual]))


def packaged_compilers() -> list[Compiler]:
    """Return the compiler that the extra ``compiler`` brings, if it is installed."""
    package = importlib.util.find_spec("ziglang")
    if package is None or package.origin is None or sys.platform != "linux":
        return []
    return [Zig(str(Path(package.origin).with_name("zig")))]


def find_compiler() -> list[str] | None:
    """The command of the system's C++ compiler: ``$CXX`` (with its arguments), g++ or clang++."""
    installed = (compiler for compiler in system_compilers() if compiler.is_installed)
    return next(([compiler.program, *compiler.options] for compiler in installed), None)


def how_to_get_compiler(*, may_be_packaged: bool = True) -> str:
    """Return a clause with advice that works on this platform. The packaged compiler builds only Wavelet's kernels."""
    if sys.platform == "darwin":
        return "run xcode-select --install"
    if sys.platform == "win32":
        return "install the C++ tools of Visual Studio"
    if may_be_packaged and sys.platform == "linux":
        return "install g++, or the extra wavelet-train[compiler] with pip"
    return "install g++"
