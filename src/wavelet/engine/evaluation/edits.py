"""Passes on to the caller's batch what an evaluated function has done to its copy of that batch.

For example, a step runs ``batch["scores"] = model(batch.pop("ids"))``. Each call gets a copy, so that it can be
repeated. Once a call has counted, the caller's own dict loses its ids and gets the scores, as in the plain loop.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.batches import Path, attributes_held_by, holds_values

_ABSENT = object()


class BatchEdits:
    """Remembers what each container of a batch's copy holds before the function gets that copy."""

    def __init__(self, copy: Any) -> None:
        self._parts = {path: (part, _entries_of(part)) for path, part in _parts_of(copy)}
        self._edited: dict[Path, dict[Any, Any]] = {}

    def collect(self, ordinary: Callable[[Any], Any]) -> list[Any]:
        """Note the edited containers after the call, and return the values that it has stored in them.

        ``ordinary`` computes the deferred tensors in such a value.
        """
        stored: list[Any] = []
        for path, (part, before) in self._parts.items():
            after = _entries_of(part)
            new_keys = [key for key, value in after.items() if value is not before.get(key, _ABSENT)]
            if new_keys or list(after) != list(before):
                values = {key: ordinary(after[key]) for key in new_keys}
                self._edited[path] = after | values
                stored += values.values()
        return stored

    def apply_to(self, batch: Any) -> None:
        """Make the same edits in the batch of which the function has had a copy."""
        pairs = {path: (self._parts[path][0], part) for path, part in _parts_of(batch) if path in self._parts}
        originals = {id(copied): original for copied, original in pairs.values()}
        for path, (copied, original) in pairs.items():
            if copied is original:  # it could not be copied, and so has the edits already
                continue
            if path in self._edited:
                _refill(original, {key: originals.get(id(item), item) for key, item in self._edited[path].items()})
            else:
                _write_values(original, copied)


def _parts_of(value: Any, path: Path = (), ancestors: tuple[int, ...] = ()) -> Iterator[tuple[Path, Any]]:
    """Yield a batch and all that it holds, but for numbers and strings, which cannot be edited."""
    if isinstance(value, (str, bytes, int, float)) or id(value) in ancestors:
        return
    yield path, value
    for key, item in _entries_of(value).items():
        yield from _parts_of(item, (*path, key), (*ancestors, id(value)))


def _entries_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, (Tensor, numpy.ndarray, nn.Module, type)):
        return {}
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, (list, tuple, deque)):
        return dict(enumerate(value))
    holds_data = dataclasses.is_dataclass(value) or callable(getattr(value, "to", None)) or holds_values(value)
    return attributes_held_by(value) if holds_data else {}


def _refill(container: Any, entries: dict[Any, Any]) -> None:
    if isinstance(container, (list, deque)):
        container.clear()
        container.extend(entries.values())
    elif isinstance(container, MutableMapping):
        container.clear()
        container.update(entries)
    elif not isinstance(container, Mapping):  # a read-only mapping may make its values anew for each look
        for name in attributes_held_by(container).keys() - entries.keys():
            object.__delattr__(container, name)
        for name, value in entries.items():
            object.__setattr__(container, name, value)


def _write_values(original: Any, copied: Any) -> None:
    """Compare the values, since a write through ``.data`` or NumPy is not counted."""
    if isinstance(original, Tensor) and is_plain_memory(original) and is_plain_memory(copied):
        if (original.shape, original.dtype) != (copied.shape, copied.dtype):
            original.data = copied
        elif not (original.equal(copied) or torch.allclose(original, copied, rtol=0, atol=0, equal_nan=True)):
            original.copy_(copied)
    elif isinstance(original, numpy.ndarray) and original.tobytes() != copied.tobytes():
        original[...] = copied
    elif isinstance(original, set) and original != copied:
        original.clear()
        original.update(copied)
