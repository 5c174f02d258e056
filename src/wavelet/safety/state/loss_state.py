"""Undoes what a call of the loss function changes in the user's variables and objects, outside of the model's modules.

A check, an audit, a measurement or an abandoned attempt must leave no trace. Undoing only the tensors would be worse
than undoing nothing: after ``cache[rows] = targets; seen.update(rows)``, the cache would be empty and count as filled.
So all that `Reach` finds is restored together:

1. Variables of closures, globals and attributes get their earlier objects back.
2. Lists, dicts, sets and deques get their items back. One that is too large to copy loses what was appended.
3. Arrays get their values back, from the smallest on, as long as `MAX_BYTES` allows. `large_data` warns of writes to
   the remaining arrays.
4. The generators of Python, NumPy and torch get their states back.
5. Tensors get their graphs back, but their values are not copied beforehand. Whoever watches the operators asks
   `LossState.holds` whether to log a write.
6. If anything was undone, so are new gradient hooks, since it may have been the flag that says they are registered.

An iterator cannot be rewound, so a loss that reaches one is called once for each batch.
"""

from __future__ import annotations

import io
import weakref
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy
import torch
from torch import nn

from wavelet._utils._torch.autograd import next_hook_number, remove_users_hooks
from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import storage_id
from wavelet.model.module_contents import Withheld, are_identical, is_same
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state import places
from wavelet.safety.state.drains import follow_drains
from wavelet.safety.state.held import UNSET, own_attributes
from wavelet.safety.state.places import Place
from wavelet.safety.state.reach import FLAT_ARRAYS, Named, Owner, Reach

MAX_BYTES = 2**24
"""The total size of the reached arrays that are copied. Copying them takes a few milliseconds."""
_NO_SOURCES_OF_DATA = (io.IOBase, weakref.ProxyType, weakref.CallableProxyType)
"""These have the methods of an iterator. But a file is nearly always a log, and a proxy has every method."""


class LossState:
    """A snapshot of the Python state that a loss function reaches.

    Attributes:
        modules: The reached modules that are not part of the model.
        large_arrays: The reached arrays that are too large to restore.
    """

    def __init__(self, loss: Any, model: nn.Module | ModuleTree, reach: Reach | None = None) -> None:
        self._tree = ModuleTree.of(model)
        reach = reach or Reach(loss, self._tree)
        self._first_hook = next_hook_number()
        self._attributes = [(owner, dict(own_attributes(owner.value))) for owner in reach.owners]
        reached_modules = (value for _, value in reach.values if issubclass(type(value), nn.Module))
        self.modules = [module for module in reached_modules if id(module) not in self._tree.by_id]
        arrays, self.large_arrays = _arrays_within_and_beyond_bound(reach.values)
        self._large_containers = reach.large_containers
        self._shards = reach.shards
        with without_modes():
            tensors = [named for named in reach.values if places.is_plain_tensor(named.value)]
            self._tensors = {storage_id(named.value): named for named in tensors}
            self._saved = [(place, place.read()) for place in _places_in(reach, arrays, tensors)]
        self._withheld = [named for named in reach.values if issubclass(type(named.value), Withheld)]
        follow_drains(self)

    @property
    def large_containers(self) -> list[Named]:
        """The containers that are too large to copy, so that only appending to them can be undone."""
        shards = [Named(name, shard) for name, group in self._shards for shard in group]
        return [*self._large_containers, *shards]

    @contextmanager
    def keeping_drain(self) -> Iterator[None]:
        """Accept an asynchronous engine's drain into the saved state.

        A drain writes to the optimizer's parameter groups, and releases withheld tensors.
        """
        with without_modes():
            is_unchanged = [place.are_same(place.read(), saved) for place, saved in self._saved]
        yield
        with without_modes():
            for index, (place, _) in enumerate(self._saved):
                if is_unchanged[index]:
                    self._saved[index] = place, place.read()
            for named in self._withheld:
                if places.is_plain_tensor(named.value) and not self.holds(storage_id(named.value)):
                    self._tensors[storage_id(named.value)] = named
                    self._saved += [(place, place.read()) for place in places.of_tensor(*named)]

    def holds(self, storage: int | None) -> bool:
        """Whether the storage with this id belongs to a reached tensor."""
        return storage in self._tensors

    def changed(self) -> str:
        """Return the name of something other than a tensor's values that has changed, or an empty string."""
        with without_modes():
            return next((place.name for place, _ in self._changes()), "")

    def new_values(self) -> dict[str, Any]:
        """Return by their names what has been assigned, added to a container, or written to an array."""
        with without_modes():
            return {place.name: _new_part(place.read(), saved) for place, saved in self._changes()}

    def restore(self) -> None:
        """Undo the changes since the snapshot, except for writes to the values of tensors."""
        with without_modes():
            has_changed = False
            for place, saved in self._changes():
                place.write(saved)
                has_changed = True
            if has_changed:
                remove_users_hooks(self._tree.parameters, self._first_hook)

    def _changes(self) -> Iterator[tuple[Place, Any]]:
        for owner, saved in self._attributes:
            yield from _changed_attributes(owner, saved)
        yield from ((place, saved) for place, saved in self._saved if not place.are_same(place.read(), saved))


def iterator_in(reach: Reach) -> str:
    """Return the name of a reached iterator, or an empty string. One of a class of the user's can be rewound."""
    for name, value in reach.values:
        kind = type(value)
        if issubclass(kind, Iterator) and not issubclass(kind, _NO_SOURCES_OF_DATA) and not reach.users.define(kind):
            return name
    return ""


def _places_in(reach: Reach, arrays: list[Named], tensors: list[Named]) -> Iterator[Place]:
    yield from (places.of_cell(*cell) for cell in reach.cells)
    yield from (places.of_global(*variable) for variable in reach.global_names)
    yield from (places.of_container(*container) for container in reach.containers)
    yield from (places.of_large_container(*container) for container in reach.large_containers)
    yield from (places.of_shards(*shards) for shards in reach.shards)
    yield from (places.of_array(*array) for array in arrays)
    yield from filter(None, (places.of_generator(*named) for named in reach.values))
    for tensor in tensors:
        yield from places.of_tensor(*tensor)


def _writable_arrays(values: list[Named]) -> Iterator[Named]:
    for name, value in values:
        if type(value) in FLAT_ARRAYS:
            yield Named(name, value)
        elif issubclass(type(value), numpy.ndarray):
            array = numpy.asarray(value)  # the memory of a subclass, such as a mapped file, without its methods
            if array.flags.writeable:
                yield Named(name, array)


def _arrays_within_and_beyond_bound(values: list[Named]) -> tuple[list[Named], list[Named]]:
    """Split the writable arrays into those that fit in `MAX_BYTES` and the rest.

    The arrays in one container count together, so that no part of a dataset is copied.
    """
    by_container: dict[str, list[Named]] = defaultdict(list)
    for named in _writable_arrays(values):
        by_container[named.name.partition("[")[0]].append(named)
    within: list[Named] = []
    beyond: list[Named] = []
    bytes_left = MAX_BYTES
    for container, arrays in sorted(by_container.items(), key=lambda entry: _bytes_of(entry[1])):
        bytes_left -= _bytes_of(arrays)
        if bytes_left >= 0:
            within += arrays
        else:
            beyond += [Named(container, array) for _, array in arrays]
    return within, beyond


def _bytes_of(arrays: list[Named]) -> int:
    return sum(places.bytes_of(array) for _, array in arrays)


def _changed_attributes(owner: Owner, saved: dict[str, Any]) -> Iterator[tuple[Place, Any]]:
    held = own_attributes(owner.value)
    if are_identical(held.values(), saved.values()):
        return
    for attribute in sorted(owner.assigned.among({*held, *saved})):
        earlier, value = saved.get(attribute, UNSET), held.get(attribute, UNSET)
        # A model fills in a setting of its configuration once, such as the type of its problem.
        is_filled_in = owner.by_library and earlier is None and isinstance(value, str)
        if not (is_same(value, earlier) or is_filled_in):
            yield places.of_attribute(f"{owner.name}.{attribute}", owner.value, attribute), earlier


def _new_part(value: Any, saved: Any) -> Any:
    if isinstance(value, list) and isinstance(saved, list):
        old_ids = set(map(id, saved))
        return [_new_part(item, None) for item in value if id(item) not in old_ids]
    is_array = isinstance(value, (numpy.ndarray, numpy.floating)) and value.dtype.kind == "f"
    return torch.tensor(value, device="cpu") if is_array else value
