"""Machines that have built nothing yet, or cannot."""

import sys


def use_empty_cache(monkeypatch, folder):
    """Put the home and the temporary folder into ``folder``."""
    (folder / "tmp").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(folder / "tmp"))
    monkeypatch.setenv("HOME", str(folder / "home"))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)


def hide_compilers(monkeypatch, *, keep_packaged=False):
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.delenv("CXX", raising=False)
    if not keep_packaged:
        monkeypatch.setitem(sys.modules, "ziglang", None)
