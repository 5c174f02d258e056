"""The one walk over an operator's or a module's nested arguments, through tuples, lists and dicts."""

from collections.abc import Callable
from operator import is_
from typing import Any

import torch

CONSTANTS = frozenset(
    {
        int,
        float,
        bool,
        str,
        type(None),
        type(...),
        torch.dtype,
        torch.device,
        torch.Size,
        torch.memory_format,
        torch.layout,
    }
)
"""The types of the arguments that cannot change, and hold no tensor. The walk passes them by."""
_CONTAINERS = tuple, list, dict


def map_arguments(value: Any, replace: Callable[[Any], Any], kind: Any, *, copies: bool = False) -> Any:
    """Return a value with ``replace(item)`` in the place of each item of a class, or of a tuple of classes.

    Unless it ``copies`` all containers, those in which nothing is replaced stay the caller's own.
    """
    if not isinstance(value, _CONTAINERS):
        return replace(value) if isinstance(value, kind) else value
    items = value.values() if isinstance(value, dict) else value
    results = [item if type(item) in CONSTANTS else map_arguments(item, replace, kind, copies=copies) for item in items]
    if not copies and all(map(is_, items, results)):
        return value
    if isinstance(value, dict):
        return dict(zip(value, results, strict=True))
    return value._make(results) if hasattr(value, "_make") else type(value)(results)


def find_arguments(value: Any, kind: Any) -> list[Any]:
    """Return the items of a class in a value."""
    found: list[Any] = []

    def note(item: Any) -> Any:
        found.append(item)
        return item

    map_arguments(value, note, kind)
    return found
