"""The build recipe of the C++ kernels: their sources, their flags for each platform, and their paths in a wheel.

For example, the wheel for Windows has ``devices/lib/AVX2/attention.dll``, and the same for AVX-512 and for processors
with neither. A checkout has no such folder, and compiles the variant that it needs with the same flags.
"""

import platform
import sys
import sysconfig
from pathlib import Path
from typing import NamedTuple

SOURCES = Path(__file__).parents[2] / "devices"
PACKAGED = SOURCES / "lib"
FAILURE = "failure.txt"
"""The file in `PACKAGED` that says why the installation could not build the libraries, if it could not."""
AMX_SOURCE = SOURCES / "products" / "split_products.cpp"
"""The only kernel with tile instructions. Older assemblers lack them, so an installation may do without it."""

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
    """A platform for which wheels contain compiled kernels.

    Args:
        system: The operating system, as `sys.platform` names it.
        machine: The CPU architecture, as Linux names it.
        zig_target: Zig's target triple, with the oldest version of the system that can load the libraries.
        wheel_tag: The wheel's platform tag, which states the same oldest version.
        suffix: The file extension of a shared library.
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
    """Return the platform of this Python, or None if only a system compiler could build kernels for it."""
    machine = platform.machine().lower().replace("arm64", "aarch64")
    if sys.platform == "win32":  # the machine may be an Arm that emulates x86-64 for this Python
        machine = sysconfig.get_platform().replace("win-amd64", "x86_64")
    matches = (known for known in PLATFORMS.values() if (known.system, known.machine) == (sys.platform, machine))
    return next(matches, None)


def kernel_sources() -> list[Path]:
    """Return the source file of each kernel library. The pool allocator, which lies a folder higher, is excluded."""
    return sorted(SOURCES.glob("*/*.cpp"))


def variants_of(source: Path, target: Platform) -> list[str]:
    """Return the variants in which a wheel has a kernel."""
    return [variant for variant in target.variants if source != AMX_SOURCE or has_amx_kernel(variant, target)]


def has_amx_kernel(variant: str, target: Platform | None) -> bool:
    """Whether `AMX_SOURCE` is built in a variant for a platform. Every processor with AMX has AVX-512."""
    return variant == "AVX512" and target == PLATFORMS["linux-x86_64"]


def headers_of(source: Path) -> list[Path]:
    """Return the Wavelet headers that a kernel's source may include."""
    return [SOURCES / "threads.hpp", SOURCES / "vectors.hpp", *sorted(source.parent.glob("*.hpp"))]


def variant_for(capability: str) -> str:
    """Return the best kernel variant for a CPU, given torch's name for its instruction set."""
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
