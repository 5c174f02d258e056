"""Names the machine, the commit and the command of a result."""

import shlex
import subprocess
import sys
from collections.abc import Sequence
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


def bench_header() -> dict[str, Any]:
    """Return the fields with which every JSON file of `wavelet bench` begins."""
    return {"command": "bench", "command_line": command_line(sys.argv[1:]), **provenance()}


def command_line(arguments: Sequence[str]) -> str:
    """Return the ``wavelet`` command without this machine's folders, since results are shared.

    The data becomes DIR, as in the manual. Any other absolute path keeps only its last name.
    """
    words = ["wavelet"]
    for argument in arguments:
        option, equals, value = argument.partition("=") if argument.startswith("--") else ("", "", argument)
        if "--data" in (option, words[-1]) and value:
            value = "DIR"
        elif Path(value).is_absolute():
            value = Path(value).name
        words.append(option + equals + value)
    return shlex.join(words)


def has_changed_code(folder: Path) -> bool:
    """Return whether the repository around ``folder`` differs from its commit in more than results and documents."""
    paths = [":/", *(f":(top,exclude){pattern}" for pattern in _NOT_CODE)]
    command = ["git", "-C", str(folder), "diff", "--quiet", "HEAD", "--", *paths]
    return subprocess.run(command, capture_output=True, check=False).returncode != 0
