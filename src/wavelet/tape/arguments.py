"""The one walk over nested arguments: through tuples, lists and dicts, to the items of some class."""

from collections.abc import Callable
from operator import is_
from typing import Any

_CONTAINERS = tuple, list, dict


def mapped_tensors(value: Any, replace: Callable[[Any], Any], kind: Any) -> Any:
    """Return a value with ``replace(item)`` in the place of each item of a class. Only changed containers are copied."""
    if isinstance(value, kind):
        return replace(value)
    if not isinstance(value, _CONTAINERS):
        return value
    old = list(value.values()) if isinstance(value, dict) else value
    new = [mapped_tensors(item, replace, kind) for item in old]
    if all(map(is_, old, new)):
        return value
    if isinstance(value, dict):
        return dict(zip(value, new, strict=True))
    return value._make(new) if hasattr(value, "_make") else type(value)(new)


def tensors_in(value: Any, kind: Any) -> list[Any]:
    """Return the items of a class in a value."""
    found: list[Any] = []
    mapped_tensors(value, lambda item: found.append(item) or item, kind)
    return found
