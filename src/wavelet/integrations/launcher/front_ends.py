"""Importing Wavelet's front end for a framework that a script has begun to use, in whatever version it has."""

import importlib
import re
import sys
from types import ModuleType

OLDEST_VERSIONS = {"transformers": (4, 57, 1), "lightning": (2, 5, 3), "pytorch_lightning": (2, 5, 3)}
"""Those that the extras in pyproject.toml ask for. A script's environment may not have been made with the extras."""


def front_end_for(framework: str) -> ModuleType | str:
    """Return the module of ``wavelet.integrations`` for an imported framework, or else the obstacle to using it."""
    version, oldest = sys.modules[framework].__version__, OLDEST_VERSIONS[framework]
    if tuple(map(int, re.findall(r"\d+", version))) < oldest:
        return f"{framework} {version}, which is older than {'.'.join(map(str, oldest))}"
    try:
        return importlib.import_module(f"wavelet.integrations.{framework}")
    except Exception as error:
        return f"{framework} {version}, for which its integration cannot be imported ({error})"
