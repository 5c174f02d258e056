"""Names the machine and the commit that a result was measured on."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

from wavelet.tools.report.machine import machine, versions

_NOT_CODE = ("benchmarks/*.json", "*.md", "*.png", "*.svg")
"""Benchmarks rewrite tracked files, which must not mark the commit of every later result as dirty."""


def provenance() -> dict[str, Any]:
    """Return the fields ``machine`` and ``versions``. The commit ends in -dirty only if code has changed."""
    found = versions()
    if found["git_commit"] and not has_changed_code(Path(__file__).parent):
        found["git_commit"] = found["git_commit"].removesuffix("-dirty")
    return {"machine": machine(), "versions": found}


def has_changed_code(folder: Path) -> bool:
    """Return whether the repository around ``folder`` differs from its commit in more than results and documents."""
    paths = [":/", *(f":(top,exclude){pattern}" for pattern in _NOT_CODE)]
    command = ["git", "-C", str(folder), "diff", "--quiet", "HEAD", "--", *paths]
    return subprocess.run(command, capture_output=True, check=False).returncode != 0
