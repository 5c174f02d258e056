"""Lets a package import its names when they are first used, so that the command line can start without torch."""

import importlib
import importlib.util
import sys
from typing import Any


def export_lazily(package: str, /, **homes: str) -> None:
    """Give `package` its submodules, and the names in `homes`, as attributes that are imported on their first use.

    Args:
        homes: The location of each exported name, as ``module:name`` with the module's path inside the package.
    """
    namespace = vars(sys.modules[package])

    def look_up(name: str) -> Any:
        if name in homes:
            module, _, attribute = homes[name].partition(":")
            namespace[name] = getattr(importlib.import_module(f"{package}.{module}"), attribute)
            return namespace[name]
        if name.isidentifier() and not name.startswith("__") and importlib.util.find_spec(f"{package}.{name}"):
            return importlib.import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    namespace["__getattr__"] = look_up
    namespace["__dir__"] = lambda: sorted({*namespace, *namespace.get("__all__", ()), *homes})
