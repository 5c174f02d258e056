"""The build backend: that of setuptools, whose wheel it gives the compiled kernels.

    pip install .                              # with this machine's compiler, or else with the package ziglang
    pip wheel . -C platform=windows-x86_64     # for one of the recipe's platforms, with ziglang
    pip install . -C platform=none             # without kernels, which are then built at their first use

An installation for this machine succeeds even if its kernels cannot be built. Its wheel then holds the reason.
"""

from __future__ import annotations

import base64
import csv
import hashlib
import io
import os
import re
import sys
import sysconfig
import tempfile
import zipfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from setuptools import build_meta
from setuptools.build_meta import *  # noqa: F403  (the hooks for source distributions and editable installations)

_SOURCE_TREE = Path(__file__).resolve().parents[1] / "src"
sys.path.insert(0, str(_SOURCE_TREE))

from wavelet._utils.native import compilers, recipe  # noqa: E402

Settings = Mapping[str, str] | None

_ZIG = "ziglang>=0.16"
_PROBE = "#include <utility>\ntypedef float Floats __attribute__((vector_size(16)));\nauto pair = std::pair(1, 2);\n"
"""A compiler that accepts this has the vector extensions, C++17 and its headers."""


def get_requires_for_build_wheel(config_settings: Settings = None) -> list[str]:
    """Ask for Zig only if no compiler of the system would do."""
    target, is_named = _target(config_settings)
    needs_zig = target is not None and (is_named or not _has_compiler())
    return [*build_meta.get_requires_for_build_wheel(config_settings), *([_ZIG] if needs_zig else [])]


def build_wheel(wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None) -> str:
    """Write the wheel, and return its name."""
    target, is_named = _target(config_settings)
    pure = Path(wheel_directory, build_meta.build_wheel(wheel_directory, config_settings, metadata_directory))
    if target is None:
        return pure.name
    if is_named:  # a wheel for others must not lack its kernels
        return _add(pure, _kernels(target, compilers.packaged_compilers(target)), target.wheel_tag)
    try:
        files = _kernels(target, compilers.kernel_compilers())
    except compilers.BuildFailed as error:
        reason = f"the installation could not build the kernels ({error})"
        print(f"warning: {reason}", file=sys.stderr)
        files = {recipe.PACKAGED / recipe.FAILURE: reason.encode()}
    return _add(pure, files, re.sub("[-.]", "_", sysconfig.get_platform()))


def _target(settings: Settings) -> tuple[recipe.Platform | None, bool]:
    """Return the platform of the kernels, and whether the settings name it."""
    name = (settings or {}).get("platform")
    if name is None:
        return recipe.this_platform(), False
    if name != "none" and name not in recipe.PLATFORMS:
        raise ValueError(f"there is no platform {name!r}: choose none or one of {', '.join(recipe.PLATFORMS)}.")
    return recipe.PLATFORMS.get(name), True


def _has_compiler() -> bool:
    with tempfile.TemporaryDirectory() as folder:
        probe = Path(folder, "probe.cpp")
        probe.write_text(_PROBE, encoding="ascii")
        try:
            _library(probe, recipe.flags_for(recipe.BASELINE, None), compilers.kernel_compilers())
        except compilers.BuildFailed:
            return False
    return True


def _kernels(target: recipe.Platform, candidates: Sequence[compilers.Compiler]) -> dict[Path, bytes]:
    """Return the library of each kernel in each variant, by its path."""
    with ThreadPoolExecutor(os.cpu_count()) as threads:
        builds = {
            recipe.packaged_path(source, variant, target): threads.submit(
                _library, source, recipe.flags_for(variant, target), candidates
            )
            for variant in target.variants
            for source in recipe.kernel_sources()
        }
    return {path: build.result() for path, build in builds.items()}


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


def _add(pure: Path, files: Mapping[Path, bytes], platform_tag: str) -> str:
    """Replace a wheel for any platform by one that has these files of the package too, and return its name."""
    contents = {
        f"wavelet/devices/lib/{path.relative_to(recipe.PACKAGED).as_posix()}": data for path, data in files.items()
    }
    with zipfile.ZipFile(pure) as archive:
        contents |= {name: archive.read(name) for name in archive.namelist()}
    pure.unlink()

    record = next(name for name in contents if name.endswith(".dist-info/RECORD"))
    description = record.removesuffix("RECORD") + "WHEEL"
    tag = f"py3-none-{platform_tag}"
    text = contents[description].decode().replace("py3-none-any", tag)
    contents[description] = text.replace("Root-Is-Purelib: true", "Root-Is-Purelib: false").encode()
    del contents[record]
    contents[record] = _record_of(contents, record)

    wheel = pure.with_name(pure.name.replace("py3-none-any", tag))
    with zipfile.ZipFile(wheel, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in contents.items():
            archive.writestr(name, data)
    return wheel.name


def _record_of(contents: Mapping[str, bytes], own_name: str) -> bytes:
    """Return the list of a wheel's files, with the checksum and the size of each."""
    text = io.StringIO()
    rows = csv.writer(text, lineterminator="\n")
    for name, data in contents.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
        rows.writerow([name, f"sha256={digest}", len(data)])
    rows.writerow([own_name, "", ""])
    return text.getvalue().encode()
