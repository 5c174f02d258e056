"""Finds this machine's C++ compilers, and builds shared libraries with them."""

import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from wavelet._utils.native.recipe import Platform, this_platform
from wavelet._utils.phases import Phase, in_phase

_TIME_LIMIT = 120.0
"""The timeout of a compiler call, in seconds. A build takes a few seconds, so only a compiler that hangs reaches it."""
_FOR_THIS_PROCESSOR = ("-march=native", "-mcpu=native", "-xHost")
"""These are dropped from ``$CXX``, since machines that share a cache would load instructions that they lack."""
_FOR_CLANG = ("-mllvm", "-inline-threshold=3000")
"""Clang flattens only the calls in a function, and not those in its lambdas. Pooling would be 3 times as slow."""
_VISUAL_STUDIO = "install the C++ tools of Visual Studio"
_WINDOWS_IMPORTS = {
    "ucrtbase": ("expf", "memcpy", "memmove", "memset"),
    "kernel32": ("SwitchToThread",),
    "ntdll": ("__chkstk",),
}
"""The external functions that the kernels call, by the Windows DLL that exports them."""


class BuildFailed(Exception):
    """A library could not be built or loaded. The message is a sentence without its full stop."""


@dataclass(frozen=True)
class Compiler:
    """A compiler that takes GCC's flags, with the user's options for it and a timeout in seconds for each call."""

    program: str
    options: tuple[str, ...] = ()
    time_limit: float = _TIME_LIMIT

    @property
    def is_installed(self) -> bool:
        """Whether the program exists, and is not a macOS stub that only offers to install the developer tools."""
        path = shutil.which(self.program)
        return path is not None and not _is_stub_of_xcode(Path(path))

    @in_phase(Phase.BUILDING_KERNELS)
    def build(self, source: Path, flags: Sequence[str]) -> bytes:
        """Compile a source file into a shared library, and return the library's bytes.

        Raises:
            BuildFailed: The compiler fails, hangs or has no folder to work in.
        """
        try:
            with tempfile.TemporaryDirectory(prefix="wavelet-build-") as folder:
                library = Path(folder, "library.so")
                self._write(library, source, flags)
                return library.read_bytes()
        except (OSError, subprocess.TimeoutExpired) as error:
            raise BuildFailed(f"it could not be built: {error}") from error

    def _write(self, library: Path, source: Path, flags: Sequence[str]) -> None:
        is_clang = "clang" in self._run([*self.options, "--version"])  # on a Mac, g++ is Clang too
        own_flags = _FOR_CLANG if is_clang else ()
        self._run([*self.options, str(source), *flags, *own_flags, "-fPIC", "-shared", "-o", str(library)])

    def _run(self, arguments: Sequence[str], **variables: str) -> str:
        done = subprocess.run(
            [self.program, *arguments],
            env=os.environ | variables,
            capture_output=True,
            errors="replace",
            timeout=self.time_limit,
            check=False,
        )
        if done.returncode != 0:
            errors = (line.strip() for line in done.stderr.splitlines() if "error" in line)
            cause = next(errors, done.stderr.strip() or f"exit code {done.returncode}")
            raise BuildFailed(f"{self.program} failed: {cause}")
        return done.stdout


@dataclass(frozen=True, kw_only=True)
class Zig(Compiler):
    """The Clang inside Zig. It builds for any ``target``, from sources that need only the headers of the C++ library.

    Zig's runtime libraries are not linked, since building them would take over a minute. The process that loads a
    kernel already has the functions that the kernel calls.
    """

    target: Platform

    def _write(self, library: Path, source: Path, flags: Sequence[str]) -> None:
        folder, compiled = str(library.parent), str(library.with_suffix(".o"))
        caches = {"ZIG_GLOBAL_CACHE_DIR": folder, "ZIG_LOCAL_CACHE_DIR": folder}  # its default is in the home folder
        # With a target, Zig uses its own headers, and only the instructions that the flags name.
        target = ("-target", self.target.zig_target)
        compiling = [*flags, *_FOR_CLANG, "-g0", "-fPIC", "-fno-exceptions", "-c"]
        self._run(["c++", *target, str(source), *compiling, "-o", compiled], **caches)
        if self.target.system == "win32":
            self._link_dll(library, compiled)
        else:
            self._run(["cc", *target, compiled, "-shared", "-nostdlib", "-s", "-o", str(library)], **caches)

    def _link_dll(self, library: Path, compiled: str) -> None:
        """Link an object file into a DLL, with import libraries that name the DLL of each imported function."""
        imports = []
        for name, functions in _WINDOWS_IMPORTS.items():
            listing = library.with_name(f"{name}.def")
            listing.write_text(f"LIBRARY {name}.dll\nEXPORTS {' '.join(functions)}\n", encoding="ascii")
            imports.append(str(listing.with_suffix(".lib")))
            self._run(["dlltool", "-m", "i386:x86-64", "-d", str(listing), "-l", imports[-1]])
        # MinGW's stack probe, which touches the pages of a large frame, does the same as Windows' __chkstk.
        probes_stack = "-alternatename:___chkstk_ms=__chkstk"
        options = ("-lldmingw", "-dll", "-noentry", "-export-all-symbols", probes_stack)
        self._run(["lld-link", *options, compiled, *imports, f"-out:{library}"])


def _is_stub_of_xcode(program: Path) -> bool:
    """Whether a program is a macOS stub that would open a dialog and fail, because the developer tools are missing."""
    selector = program.with_name("xcode-select")
    if sys.platform == "darwin" and selector.exists():
        return subprocess.run([selector, "--print-path"], capture_output=True, check=False).returncode != 0
    return False


def system_compilers() -> list[Compiler]:
    """Return ``$CXX``, g++ and clang++, whether or not they are installed."""
    usual = [Compiler("g++"), Compiler("clang++")]
    try:
        program, *options = shlex.split(os.environ.get("CXX", ""))
    except ValueError:  # it is empty, or has an unbalanced quote
        return usual
    chosen = Compiler(program, tuple(option for option in options if option not in _FOR_THIS_PROCESSOR))
    return list(dict.fromkeys([chosen, *usual]))


def packaged_compilers(target: Platform | None = None) -> list[Compiler]:
    """Return the compiler of the package ``ziglang``, if that is installed, by default for this platform."""
    package, target = importlib.util.find_spec("ziglang"), target or this_platform()
    if package is None or package.origin is None or target is None:
        return []
    program = Path(package.origin).with_name("zig.exe" if sys.platform == "win32" else "zig")
    return [Zig(str(program), target=target)]


def kernel_compilers() -> list[Compiler]:
    """Return the compilers that could build a kernel for this machine, in the order of preference.

    Windows uses only Zig: MSVC lacks the vector extensions, and MinGW's GCC does not align AVX vectors on the stack.
    """
    return [*([] if sys.platform == "win32" else system_compilers()), *packaged_compilers()]


def find_compiler() -> list[str] | None:
    """The command of the system's C++ compiler: ``$CXX`` (with its arguments), g++ or clang++."""
    installed = (compiler for compiler in system_compilers() if compiler.is_installed)
    return next(([compiler.program, *compiler.options] for compiler in installed), None)


def how_to_get_compiler(*, may_be_packaged: bool = True) -> str:
    """Return a clause with advice that works on this platform. The packaged compiler builds only Wavelet's kernels."""
    if sys.platform == "darwin":
        return "run xcode-select --install"
    if sys.platform == "win32":
        return "install the extra wavelet-train[compiler] with pip" if may_be_packaged else _VISUAL_STUDIO
    if may_be_packaged and sys.platform == "linux":
        return "install g++, or the extra wavelet-train[compiler] with pip"
    return "install g++"
