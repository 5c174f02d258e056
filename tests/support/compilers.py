"""Machines that have built nothing yet, or cannot."""

import sys

import pytest

from wavelet._utils.native import recipe
from wavelet._utils.native.compilers import kernel_compilers, packaged_compilers
from wavelet.devices import building


def use_empty_cache(monkeypatch, folder):
    """Put the home and the temporary folder into ``folder``."""
    (folder / "tmp").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(folder / "tmp"))
    monkeypatch.setenv("HOME", str(folder / "home"))
    monkeypatch.setenv("USERPROFILE", str(folder / "home"))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)


def hide_compilers(monkeypatch, *, keep_packaged=False):
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setattr(recipe, "PACKAGED", recipe.SOURCES / "no kernels")
    if not keep_packaged:
        monkeypatch.setitem(sys.modules, "ziglang", None)


def has_kernels():
    """Whether they have come with the package, or can be built."""
    is_packaged = (recipe.PACKAGED / recipe.BASELINE).exists()
    return is_packaged or any(compiler.is_installed for compiler in kernel_compilers())


def build_only_with(patch, *compilers, flags=()):
    """Further flags also give the libraries an entry of their own in the cache."""
    patch.setattr(building, "kernel_compilers", lambda: list(compilers))
    patch.setattr(recipe, "_FLAGS", (*recipe._FLAGS, *flags))


def build_only_with_zig(patch):
    pytest.importorskip("ziglang")
    build_only_with(patch, *packaged_compilers(), flags=["-DBUILT_BY_ZIG"])
