"""Walking a batch: the one definition of which containers hold its fields, and of how they are rebuilt."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import numpy
from torch import Tensor

Path = tuple[Any, ...]
"""The keys, field names and indexes that lead to a value."""


def entries_of(value: Any) -> Mapping[Any, Any] | None:
    """Return what a mapping, named tuple, list, tuple or dataclass holds, by name or index; None for anything else."""
    if isinstance(value, Tensor):
        return None
    if type(value) in (list, tuple):  # the usual case, which is quicker to tell than a mapping
        return dict(enumerate(value))
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (list, tuple)):
        return dict(zip(getattr(value, "_fields", range(len(value))), value, strict=True))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = (each.name for each in dataclasses.fields(value))
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    return None


def map_paths(
    value: Any,
    change: Callable[[Path, Any], Any],
    opens: Callable[[Any], bool] = lambda value: True,
    path: Path = (),
    *,
    copies: bool = False,
) -> Any:
    """Return ``value`` with ``change(path, leaf)`` in the place of everything that is not a container.

    Args:
        value: of any structure.
        change: returns the same object where nothing changes.
        opens: whether to look into a container. Otherwise it is a leaf.
        path: of ``value`` itself.
        copies: whether to copy every container that can be written, and not only those in which something changes.
    """
    if isinstance(value, Tensor) or not opens(value) or (entries := entries_of(value)) is None:
        return change(path, value)
    changed = {}
    for key, item in entries.items():
        if (new := map_paths(item, change, opens, (*path, key), copies=copies)) is not item:
            changed[key] = new
    if changed:
        return _rebuilt(value, entries, changed)
    return copy.copy(value) if copies and _can_be_written(value) else value


def map_tensors(
    value: Any, change: Callable[[Any], Any], *, opens: Callable[[Any], bool] = lambda value: True, copies: bool = False
) -> Any:
    """Do what `map_paths` does, for a ``change`` that takes only the leaf, which is a tensor or any other object."""
    return map_paths(value, lambda _, leaf: change(leaf), opens, copies=copies)


def is_array_of_numbers(value: Any) -> bool:
    """Whether a leaf is a NumPy array with at least one dimension, whose values a tensor can hold."""
    return type(value) is numpy.ndarray and value.ndim > 0 and value.dtype.kind in "biuf" and value.itemsize <= 8


def _can_be_written(container: Any) -> bool:
    return isinstance(container, (list, MutableMapping)) or dataclasses.is_dataclass(container)


def _rebuilt(old: Any, entries: Mapping[Any, Any], changed: dict[Any, Any]) -> Any:
    if isinstance(old, (list, tuple)):
        items = list({**entries, **changed}.values())
        return type(old)(*items) if hasattr(old, "_fields") else type(old)(items)
    try:
        copied = copy.copy(old)
        for key, item in changed.items():
            if entries is old:
                copied[key] = item
            else:  # a dataclass, which may be frozen
                object.__setattr__(copied, key, item)
    except TypeError:  # a read-only mapping
        return type(old)({**old, **changed})
    return copied
