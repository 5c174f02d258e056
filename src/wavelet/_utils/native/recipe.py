"""Which kernels there are, with which flags they are compiled for each platform, and where a wheel holds them.

For example, the wheel for Windows has ``devices/lib/AVX2/attention.dll``, and the same for AVX-512 and for processors
with neither. A checkout has no such folder, and compiles the one that it needs with the same flags.
"""

from __future__ import annotations

import platform
import sys
import sysconfig
from pathlib import Path
from typing import NamedTuple

SOURCES = Path(__file__).parents[2] / "devices"
PACKAGED = SOURCES / "lib"
FAILURE = "failure.txt"
"""Lies in that folder in place of the libraries if the installation could not build them, and says why."""

BASELINE = "DEFAULT"
"""The variant that every processor of a platform can run: SSE2 or NEON."""
_INSTRUCTIONS = {"AVX512": ("-mavx512f", "-mavx512dq", "-mfma"), "AVX2": ("-mavx2", "-mfma")}
"""The other variants, by torch's name for what the processor offers. Unlike ``-march=native``, these flags tell apart
the libraries of different machines that share a cache."""
_FLAGS = (
    *("-std=c++17", "-O3", "-ffp-contract=fast"),
    "-fno-fast-math",  # the exponential rounds by adding and subtracting a constant, which must not be simplified
    *("-fno-trapping-math", "-fno-math-errno"),  # they change no value, and let GCC vectorize loops with comparisons
)


class Platform(NamedTuple):
    """One for which wheels hold kernels.

    Args:
        system, machine: as `sys.platform` and Linux name them.
        zig_target: with the oldest version of the system that can load the libraries.
        wheel_tag: which says the same.
        suffix: of a library.
    """

    system: str
    machine: str
    zig_target: str
    wheel_tag: str
    suffix: str

    @property
    def variants(self) -> tuple[str, ...]:
        """The names of the vector instructions for which each kernel is compiled."""
        return (*_INSTRUCTIONS, BASELINE) if self.machine == "x86_64" else (BASELINE,)


PLATFORMS = {
    "linux-x86_64": Platform("linux", "x86_64", "x86_64-linux-gnu.2.17", "manylinux_2_17_x86_64", ".so"),
    "linux-arm64": Platform("linux", "aarch64", "aarch64-linux-gnu.2.17", "manylinux_2_17_aarch64", ".so"),
    "windows-x86_64": Platform("win32", "x86_64", "x86_64-windows-gnu", "win_amd64", ".dll"),
    "macos-arm64": Platform("darwin", "aarch64", "aarch64-macos.11.0", "macosx_11_0_arm64", ".dylib"),
}


def this_platform() -> Platform | None:
    """Return that of this Python, or None if only a compiler of the system could build kernels for it."""
    machine = platform.machine().lower().replace("arm64", "aarch64")
    if sys.platform == "win32":  # the machine may be an Arm that emulates x86-64 for this Python
        machine = sysconfig.get_platform().replace("win-amd64", "x86_64")
    return next((each for each in PLATFORMS.values() if (each.system, each.machine) == (sys.platform, machine)), None)


def kernel_sources() -> list[Path]:
    """Return one file for each library. The pool allocator, which lies a folder higher, is none of them."""
    return sorted(SOURCES.glob("*/*.cpp"))


def headers_of(source: Path) -> list[Path]:
    """Return those of Wavelet's that a kernel may include."""
    return [SOURCES / "threads.hpp", SOURCES / "vectors.hpp", *sorted(source.parent.glob("*.hpp"))]


def variant_for(capability: str) -> str:
    """Return the best one for a processor, given torch's name for its instructions."""
    return capability if capability in _INSTRUCTIONS else BASELINE


def flags_for(variant: str, target: Platform | None) -> list[str]:
    """Return the compiler's flags for a kernel."""
    flags = [*_FLAGS, *_INSTRUCTIONS.get(variant, ())]
    if target is not None and target.machine == "aarch64":
        flags.append("-fno-schedule-insns")  # or GCC spills the sums of a product from the registers; Clang ignores it
    return flags


def packaged_path(source: Path, variant: str, target: Platform) -> Path:
    """Return where a wheel has the library of a source."""
    return PACKAGED / variant / f"{source.stem}{target.suffix}"


def why_not_packaged() -> str:
    """Return what kept the installation from building the kernels, or an empty string."""
    try:
        return (PACKAGED / FAILURE).read_text(encoding="utf-8")
    except OSError:
        return ""
