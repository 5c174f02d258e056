"""Reads, compares and restores the state of a variable, a container, an array, a generator or a tensor.

No method of a user's class runs for that, since a ``__setitem__`` or a ``__setattr__`` may have further effects.
"""

from __future__ import annotations

import operator
import pickle
import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from types import CellType, MemberDescriptorType
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.draws import is_used_by_other_threads
from wavelet._utils._torch.tensors import base_of, has_storage, storage_id
from wavelet._utils.text.warnings import ScheduleWarning, warn
from wavelet.model.module_contents import is_same
from wavelet.safety.state.reach import CONTAINERS, FLAT_ARRAYS, UNSET, contents_of, dict_of, own_attributes
from wavelet.safety.state.user_code import is_installed

_MAX_ELEMENTS_WITH_GRAPH = 4096
"""Up to this size a tensor with a graph may be a running total. A larger one is an activation that was kept."""


class Place(NamedTuple):
    """A piece of mutable state, with the functions that read it, write it, and compare two readings."""

    name: str
    read: Callable[[], Any]
    write: Callable[[Any], object]
    are_same: Callable[[Any, Any], bool] = is_same


class _End(NamedTuple):
    """The length of a container that is too large to copy, and its last item or key and value."""

    length: int
    last: list[Any]


def of_cell(name: str, cell: CellType) -> Place:
    """Return the place of a closure's variable."""
    return Place(name, partial(contents_of, cell), partial(_write_cell, cell))


def of_global(name: str, variables: dict[str, Any]) -> Place:
    """Return the place of a global variable."""
    return Place(name, partial(variables.get, name, UNSET), partial(_write_entry, variables, name))


def of_attribute(name: str, owner: Any, attribute: str) -> Place:
    """Return the place of an attribute."""
    return Place(name, lambda: own_attributes(owner).get(attribute, UNSET), partial(_write_attribute, owner, attribute))


def of_container(name: str, container: Any) -> Place:
    """Return the place of all items of a container."""
    return Place(name, partial(_items_of, container), partial(_refill, container), _are_same_items)


def of_large_container(name: str, container: Any) -> Place:
    """Return the place of a container's length and last item, which is enough to undo appending to it."""
    return Place(name, partial(_end_of, container), partial(_shorten, name, container), _are_same_ends)


def of_shards(name: str, shards: list[list[Any]]) -> Place:
    """Return one place for the lengths and last items of many lists, which together have too many items to copy."""

    def read() -> list[_End]:
        return [_End(len(shard), shard[-1:]) for shard in shards]

    def write(ends: list[_End]) -> None:
        for shard, end in zip(shards, ends, strict=True):
            if not _are_same_ends(_end_of(shard), end):
                _shorten(name, shard, end)

    return Place(name, read, write, lambda first, second: all(map(_are_same_ends, first, second)))


def of_array(name: str, array: Any) -> Place:
    """Return the place of the values in an array of NumPy or of the standard library."""
    if type(array) in FLAT_ARRAYS:
        return Place(
            name,
            lambda: array[:],
            partial(array.__setitem__, slice(None)),
            lambda first, second: bytes(first) == bytes(second),
        )
    return Place(name, array.copy, partial(numpy.copyto, array), _have_same_bytes)


def of_generator(name: str, value: Any) -> Place | None:
    """Return the place of a random generator's state; None for any other value."""
    place = _of_generator(name, value)
    if place is None:
        return None

    def are_same(first: Any, second: Any) -> bool:
        """A loss that names ``random.choice`` holds a global generator, which another thread may have advanced."""
        return is_used_by_other_threads(value) or place.are_same(first, second)

    return place._replace(are_same=are_same)


def _of_generator(name: str, value: Any) -> Place | None:
    kind = type(value)
    if kind is random.Random:
        return Place(name, value.getstate, value.setstate, operator.eq)
    if kind is numpy.random.RandomState:
        return Place(name, partial(value.get_state, legacy=False), value.set_state, _are_same_states)
    if kind is numpy.random.Generator:
        bits = value.bit_generator
        return Place(name, partial(getattr, bits, "state"), partial(setattr, bits, "state"), _are_same_states)
    if kind is torch.Generator:
        return Place(name, value.get_state, value.set_state, torch.equal)
    return None


def of_tensor(name: str, tensor: Tensor) -> Iterator[Place]:
    """Yield the places of a tensor's memory, which ``.data`` replaces, and its graph, which ``total += x`` extends."""
    yield Place(name, partial(getattr, tensor, "data"), partial(setattr, tensor, "data"), _have_same_memory)
    has_graph = tensor.grad_fn is not None
    is_view = base_of(tensor) is not None  # which cannot be detached in place
    if is_view or (has_graph and tensor.numel() > _MAX_ELEMENTS_WITH_GRAPH):
        return
    with torch.enable_grad():
        with_old_graph = tensor.clone() if has_graph else None
    yield Place(name, partial(getattr, tensor, "grad_fn"), lambda _: _reattach(tensor, with_old_graph))


def is_plain_tensor(value: Any) -> bool:
    """Whether a value is a dense ``Tensor`` with storage, and not a parameter or another subclass."""
    return type(value) is Tensor and value.layout == torch.strided and not value.is_nested and has_storage(value)


def is_array(value: Any) -> bool:
    """Whether a value is an array of NumPy or of the standard library."""
    return type(value) in FLAT_ARRAYS or issubclass(type(value), numpy.ndarray)


def bytes_of(array: Any) -> int:
    """Return the size of an array of NumPy or of the standard library."""
    return int((memoryview(array) if type(array) in FLAT_ARRAYS else array).nbytes)


def length_of(container: Any) -> int:
    """Return the number of a container's items."""
    return int(_library_class(container).__len__(container))


def warn_of_unrestored(name: str) -> None:
    """Warn that an extra call of the loss has made a change that cannot be undone."""
    warn(
        f"the loss changes {name!r}, which is too large to restore, so it has changed more often than in the plain "
        "loop. Change it outside the loss. If you make the engine yourself, you can pass microbatches=1 instead.",
        ScheduleWarning,
    )


def _write_cell(cell: CellType, value: Any) -> None:
    if value is UNSET:
        del cell.cell_contents
    else:
        cell.cell_contents = value


def _write_entry(variables: dict[str, Any], name: str, value: Any) -> None:
    if value is UNSET:
        del variables[name]
    else:
        variables[name] = value


def _write_attribute(owner: Any, name: str, value: Any) -> None:
    is_class = issubclass(type(owner), type)
    is_slot = type(getattr(type(owner), name, None)) is MemberDescriptorType
    base: Any = type if is_class else object
    if not (is_class or is_slot):
        _write_entry(dict_of(owner), name, value)
    elif value is UNSET:
        base.__delattr__(owner, name)
    else:
        base.__setattr__(owner, name, value)


def _pairs_of(mapping: Any) -> Any:
    """Return a mapping's items in order. ``dict.items`` would miss the separate order of an ``OrderedDict``."""
    return OrderedDict.items(mapping) if issubclass(type(mapping), OrderedDict) else dict.items(mapping)


def _library_class(container: Any) -> Any:
    """Return the container's nearest class that is not the user's. A library's subclass may index its items."""
    kind = type(container)
    if kind in CONTAINERS:
        return kind
    return next(base for base in kind.__mro__ if issubclass(base, CONTAINERS) and is_installed(base))


def _items_of(container: Any) -> list[Any]:
    """Return the items in order. For a dict, keys and values alternate."""
    if issubclass(type(container), dict):
        return list(chain.from_iterable(_pairs_of(container)))
    return list(_library_class(container).__iter__(container))


def _refill(container: Any, items: Sequence[Any]) -> None:
    base = _library_class(container)
    base.clear(container)
    if issubclass(base, dict):
        for key, value in zip(items[::2], items[1::2], strict=True):  # a Counter's ``update`` would add
            base.__setitem__(container, key, value)
    elif issubclass(base, set):
        base.update(container, items)
    else:
        base.extend(container, items)


def _end_of(container: Any, *, without: int = 0) -> _End:
    """Return a container's length and last item, ignoring its last ``without`` items."""
    base = _library_class(container)
    length = base.__len__(container) - without
    if issubclass(base, dict):
        return _End(length, list(chain.from_iterable(islice(reversed(_pairs_of(container)), without, without + 1))))
    if issubclass(base, (list, deque)):
        return _End(length, list(islice(base.__reversed__(container), without, without + 1)))
    return _End(length, [])


def _shorten(name: str, container: Any, end: _End) -> None:
    base = _library_class(container)
    num_added = base.__len__(container) - end.length
    if num_added > 0 and not issubclass(base, set) and _are_same_ends(_end_of(container, without=num_added), end):
        remove_last = base.popitem if issubclass(base, dict) else base.pop
        for _ in range(num_added):
            remove_last(container)
        return
    warn_of_unrestored(name)


def _reattach(tensor: Tensor, with_old_graph: Tensor | None) -> None:
    tensor.detach_()
    if with_old_graph is not None:
        with torch.enable_grad():
            tensor.copy_(with_old_graph)


def _are_same_items(first: Sequence[Any], second: Sequence[Any]) -> bool:
    if len(first) != len(second):
        return False
    return all(map(operator.is_, first, second)) or all(map(is_same, first, second))  # the former is far quicker


def _are_same_ends(first: _End, second: _End) -> bool:
    return first.length == second.length and _are_same_items(first.last, second.last)


def _have_same_bytes(first: numpy.ndarray[Any, Any], second: numpy.ndarray[Any, Any]) -> bool:
    """Compare bytes, since NaNs would differ as numbers."""
    return first.tobytes() == second.tobytes()


def _are_same_states(first: Any, second: Any) -> bool:
    """NumPy's states are dicts that may hold arrays, which ``==`` cannot compare."""
    return pickle.dumps(first) == pickle.dumps(second)


def _have_same_memory(first: Tensor, second: Tensor) -> bool:
    return storage_id(first) == storage_id(second) and first.shape == second.shape
