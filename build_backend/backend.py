"""The build backend, which extends setuptools' backend to put the compiled kernels into the wheel.

    pip install .                              # with this machine's compiler, or else with the package ziglang
    pip wheel . -C platform=windows-x86_64     # for one of the recipe's platforms, with ziglang
    pip install . -C platform=none             # without kernels, which are then built at their first use

An installation for this machine succeeds even if its kernels cannot be built. Its wheel then holds the reason. If
only the kernel for AMX cannot be built, the wheel has all the others.
"""

import os
import shlex
import sys
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

from setuptools import build_meta
from setuptools.build_meta import *  # noqa: F403  (the hooks for source distributions and editable installations)
from setuptools.command.bdist_wheel import bdist_wheel

_SOURCE_TREE = Path(__file__).resolve().parents[1] / "src"
sys.path.insert(0, str(_SOURCE_TREE))

from wavelet._utils.native import compilers, recipe  # noqa: E402

Settings = Mapping[str, str | list[str]] | None

_NATIVE, _NONE = "native", "none"
"""In place of a platform's name, these ask for the kernels of this machine, and for no kernels."""
_MAX_COMPILERS = 4
"""Each compiler takes up to 240 MB, and a container's quota may be far below the number of cores that it sees."""
_TIME_LIMIT = 900.0
"""The seconds after which a compiler is stopped. On a busy machine one library can take two minutes."""
_ZIG = "ziglang>=0.16"
_PROBE = "#include <utility>\ntypedef float Floats __attribute__((vector_size(16)));\nauto pair = std::pair(1, 2);\n"
"""A compiler that accepts this has the vector extensions, C++17 and its headers."""


def get_requires_for_build_wheel(config_settings: Settings = None) -> list[str]:
    """Ask for Zig only if no compiler of the system would do."""
    name = _platform_name(config_settings)
    needs_zig = _target(name) is not None and (name != _NATIVE or not _has_compiler())
    return [*build_meta.get_requires_for_build_wheel(config_settings), *([_ZIG] if needs_zig else [])]


def build_wheel(wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None) -> str:
    """Write the wheel, and return its name."""
    settings = dict(config_settings or {})
    options = settings.get("--build-option", [])
    if isinstance(options, str):
        options = shlex.split(options)
    settings["--build-option"] = [*options, f"--kernels={_platform_name(settings)}"]
    return str(build_meta.build_wheel(wheel_directory, settings, metadata_directory))


class WheelWithKernels(bdist_wheel):  # type: ignore[misc]
    """Setuptools' command that packs and tags a wheel, with an option that adds the compiled kernels.

    ``pyproject.toml`` registers it. An editable installation does not pass that option, and so gets no kernels.
    """

    user_options: ClassVar = [*bdist_wheel.user_options, ("kernels=", None, "the platform to compile the kernels for")]

    def initialize_options(self) -> None:
        super().initialize_options()
        self.kernels = _NONE

    def finalize_options(self) -> None:
        if target := _target(self.kernels):
            self.distribution.has_ext_modules = lambda: True  # This makes the wheel specific to a platform.
            if self.kernels != _NATIVE:
                self.plat_name = target.wheel_tag
        super().finalize_options()
        # Chosen before the libraries exist, a Mac's tag follows its Python, whose installer must accept the wheel.
        _, _, self._platform_tag = super().get_tag()

    def get_tag(self) -> tuple[str, str, str]:
        """The kernels are loaded with ctypes, so one wheel serves every version of Python."""
        return "py3", "none", self._platform_tag

    def run(self) -> None:
        """Pack the wheel from a new folder, so that it cannot get the kernels of an interrupted build."""
        with tempfile.TemporaryDirectory() as folder:
            self.bdist_dir = str(Path(folder, "wheel"))
            for path, contents in _kernel_files(self.kernels).items():
                staged = Path(self.bdist_dir, "wavelet/devices/lib", path.relative_to(recipe.PACKAGED))
                staged.parent.mkdir(parents=True, exist_ok=True)
                staged.write_bytes(contents)
            super().run()


def _platform_name(settings: Settings) -> str:
    """Return the validated value of the setting ``platform``, or `_NATIVE` if it is not given."""
    name = (settings or {}).get("platform")
    if name is None:
        return _NATIVE
    if name not in (_NONE, *recipe.PLATFORMS):
        raise ValueError(f"there is no platform {name!r}: choose none or one of {', '.join(recipe.PLATFORMS)}.")
    return str(name)


def _target(platform_name: str) -> recipe.Platform | None:
    """Return the platform to compile the kernels for, or None for a wheel without kernels."""
    return recipe.this_platform() if platform_name == _NATIVE else recipe.PLATFORMS.get(platform_name)


def _kernel_files(platform_name: str) -> dict[Path, bytes]:
    """Return the libraries by their paths, or a file with the reason why this machine cannot build its own."""
    target = _target(platform_name)
    if target is None:
        return {}
    if platform_name != _NATIVE:  # A wheel for other machines must not lack its kernels.
        return _kernels(target, compilers.packaged_compilers(target), may_lack_amx=False)
    try:
        return _kernels(target, compilers.kernel_compilers(), may_lack_amx=True)
    except compilers.BuildFailed as error:
        reason = f"the installation could not build the kernels ({error})"
        print(f"warning: {reason}", file=sys.stderr)
        return {recipe.PACKAGED / recipe.FAILURE: reason.encode()}


def _has_compiler() -> bool:
    with tempfile.TemporaryDirectory() as folder:
        probe = Path(folder, "probe.cpp")
        probe.write_text(_PROBE, encoding="ascii")
        try:
            _library(probe, recipe.flags_for(recipe.BASELINE, None), compilers.kernel_compilers())
        except compilers.BuildFailed:
            return False
    return True


def _kernels(
    target: recipe.Platform, candidates: Sequence[compilers.Compiler], *, may_lack_amx: bool
) -> dict[Path, bytes]:
    """Return the library of each kernel in each variant, by its path."""
    candidates = [replace(compiler, time_limit=_TIME_LIMIT) for compiler in candidates]

    def build(job: tuple[Path, str]) -> dict[Path, bytes]:
        source, variant = job
        try:
            library = _library(source, recipe.flags_for(variant, target), candidates)
        except compilers.BuildFailed as error:
            if source != recipe.AMX_SOURCE or not may_lack_amx:
                raise
            print(f"warning: the installation could not build the kernel for AMX ({error})", file=sys.stderr)
            return {}
        return {recipe.packaged_path(source, variant, target): library}

    jobs = [(source, variant) for source in recipe.kernel_sources() for variant in recipe.variants_of(source, target)]
    with ThreadPoolExecutor(min(_MAX_COMPILERS, _num_permitted_cores())) as threads:
        return {path: library for built in threads.map(build, jobs) for path, library in built.items()}


def _num_permitted_cores() -> int:
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def _library(source: Path, flags: Sequence[str], candidates: Sequence[compilers.Compiler]) -> bytes:
    """Build it with the first compiler that can. Raises `BuildFailed` with the first thing that went wrong."""
    failures = []
    for compiler in candidates:
        try:
            if compiler.is_installed:
                return compiler.build(source, flags)
        except compilers.BuildFailed as error:
            failures.append(error)
    raise failures[0] if failures else compilers.BuildFailed("there was no C++ compiler")
