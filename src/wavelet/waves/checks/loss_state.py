"""Undoing what a call of the loss function changes in the user's variables and objects, outside of modules.

A check, an audit, a measurement or an abandoned attempt must leave no trace. Undoing only the tensors would be worse
than undoing nothing: after ``cache[rows] = targets; seen.update(rows)``, the cache would be empty and count as filled.
So all that `Reach` finds is restored together:

1. Variables of closures, globals and attributes get their earlier objects back.
2. Lists, dicts, sets and deques get their items back, and NumPy arrays their values.
3. The generators of Python, NumPy and torch get their states back.
4. Tensors are not copied beforehand. Whoever watches the operators asks `LossState.holds` whether to log a write.
5. If anything was undone, so are new gradient hooks, since it may have been the flag that says they are registered.

An iterator cannot be rewound, so a loss that reaches one is called once for each batch.
"""

from __future__ import annotations

import io
import operator
import pickle
import random
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from types import CellType
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.autograd import next_hook_number, remove_users_hooks
from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import has_storage, storage_id
from wavelet.waves.checks.reach import CONTAINERS, UNSET, Reach, contents_of, is_users, own_attribute
from wavelet.waves.module_contents import is_same
from wavelet.waves.module_tree import ModuleTree

_MAX_COPIED_BYTES = 2**24
"""A larger array is taken for data. Copying it would slow every batch."""
_NO_SOURCES_OF_DATA = (io.IOBase, weakref.ProxyType, weakref.CallableProxyType)
"""These have the methods of an iterator. But a file is nearly always a log, and a proxy has every method."""


class _Place(NamedTuple):
    """Something that can change, with the functions that read it, write it, and compare two readings."""

    name: str
    read: Callable[[], Any]
    write: Callable[[Any], object]
    are_same: Callable[[Any, Any], bool] = is_same


class LossState:
    """The state that a loss function reaches, as it is now. As a context, it restores that at its end."""

    def __init__(self, loss: Any, model: nn.Module | ModuleTree) -> None:
        self._tree = ModuleTree.of(model)
        reach = Reach(loss, self._tree)
        self._first_hook = next_hook_number()
        with without_modes():
            self._saved = [(place, place.read()) for place in _places_in(reach)]
            self._storages = {storage_id(value): value for _, value in reach.values if _is_plain_tensor(value)}

    def __enter__(self) -> LossState:
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()

    def holds(self, storage: int | None) -> bool:
        """Whether the storage with this id is that of a reached tensor."""
        return storage in self._storages

    def changed(self) -> str:
        """Return the name of something other than a tensor's values that has changed, or an empty string."""
        with without_modes():
            return next((place.name for place, _ in self._changes()), "")

    def new_values(self) -> dict[str, Any]:
        """Return by their names what has been assigned, added to a container, or written to an array."""
        with without_modes():
            return {place.name: _new_part(place.read(), saved) for place, saved in self._changes()}

    def restore(self) -> None:
        """Undo those changes."""
        with without_modes():
            changes = list(self._changes())
            for place, saved in changes:
                place.write(saved)
            if changes:
                remove_users_hooks(self._tree.parameters, self._first_hook)

    def _changes(self) -> Iterator[tuple[_Place, Any]]:
        return ((place, saved) for place, saved in self._saved if not place.are_same(place.read(), saved))


def iterator_reached_by(loss: Any, model: nn.Module | ModuleTree) -> str:
    """Return the name of an iterator that cannot be rewound, or an empty string. One of the user's own class can."""
    for name, value in Reach(loss, ModuleTree.of(model)).values:
        kind = type(value)
        if issubclass(kind, Iterator) and not issubclass(kind, _NO_SOURCES_OF_DATA) and not is_users(kind):
            return name
    return ""


def _places_in(reach: Reach) -> Iterator[_Place]:
    for name, cell in reach.cells:
        yield _Place(name, partial(contents_of, cell), partial(_write_cell, cell))
    for name, variables in reach.global_names:
        yield _Place(name, partial(variables.get, name, UNSET), partial(_write_global, variables, name))
    for name, owner, attribute in reach.attributes:
        yield _Place(name, partial(own_attribute, owner, attribute), partial(_write_attribute, owner, attribute))
    for name, value in reach.values:
        if place := _contents_of(name, value):
            yield place


def _contents_of(name: str, value: Any) -> _Place | None:
    """Return the place for what a container, an array, a generator or a tensor holds; None for any other value."""
    kind = type(value)
    if issubclass(kind, CONTAINERS):
        return _Place(name, partial(_items_of, value), partial(_refill, value), _are_same_items)
    if kind is numpy.ndarray and value.flags.writeable and value.nbytes <= _MAX_COPIED_BYTES:
        return _Place(name, value.copy, partial(numpy.copyto, value), _have_same_bytes)
    if kind is random.Random:
        return _Place(name, value.getstate, value.setstate, operator.eq)
    if kind is numpy.random.RandomState:
        return _Place(name, partial(value.get_state, legacy=False), value.set_state, _are_same_states)
    if kind is numpy.random.Generator:
        bits = value.bit_generator
        return _Place(name, partial(getattr, bits, "state"), partial(setattr, bits, "state"), _are_same_states)
    if kind is torch.Generator:
        return _Place(name, value.get_state, value.set_state, torch.equal)
    if _is_plain_tensor(value):
        return _Place(name, partial(getattr, value, "data"), partial(setattr, value, "data"), _have_same_memory)
    return None


def _is_plain_tensor(value: Any) -> bool:
    """Whether it is dense, and neither a parameter nor an activation."""
    if type(value) is not Tensor or value.layout != torch.strided or value.is_nested:
        return False
    return value.grad_fn is None and has_storage(value)


def _new_part(value: Any, saved: Any) -> Any:
    if isinstance(value, list) and isinstance(saved, list):
        old_ids = set(map(id, saved))
        return [_new_part(item, None) for item in value if id(item) not in old_ids]
    is_array = isinstance(value, (numpy.ndarray, numpy.floating)) and value.dtype.kind == "f"
    return torch.tensor(value, device="cpu") if is_array else value


def _write_cell(cell: CellType, value: Any) -> None:
    if value is UNSET:
        del cell.cell_contents
    else:
        cell.cell_contents = value


def _write_global(variables: dict[str, Any], name: str, value: Any) -> None:
    if value is UNSET:
        del variables[name]
    else:
        variables[name] = value


def _write_attribute(owner: Any, name: str, value: Any) -> None:
    """The user's own ``__setattr__`` does not run, since it may have further effects."""
    base: Any = type if isinstance(owner, type) else object
    if value is UNSET:
        base.__delattr__(owner, name)
    else:
        base.__setattr__(owner, name, value)


def _items_of(container: Any) -> list[Any]:
    """Return the items in their order; those of a dict as keys and values in turn."""
    return list(chain.from_iterable(container.items()) if isinstance(container, dict) else container)


def _refill(container: Any, items: Sequence[Any]) -> None:
    container.clear()
    if isinstance(container, dict):
        for key, value in zip(items[::2], items[1::2], strict=True):  # a Counter's ``update`` would add
            container[key] = value
    elif isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)


def _are_same_items(first: Sequence[Any], second: Sequence[Any]) -> bool:
    if len(first) != len(second):
        return False
    return all(map(operator.is_, first, second)) or all(map(is_same, first, second))  # the former is far quicker


def _have_same_bytes(first: numpy.ndarray[Any, Any], second: numpy.ndarray[Any, Any]) -> bool:
    """Bytes are equal for equal NaNs too."""
    return first.tobytes() == second.tobytes()


def _are_same_states(first: Any, second: Any) -> bool:
    """NumPy's states are dicts that may hold arrays, which ``==`` cannot compare."""
    return pickle.dumps(first) == pickle.dumps(second)


def _have_same_memory(first: Tensor, second: Tensor) -> bool:
    return storage_id(first) == storage_id(second) and first.shape == second.shape
