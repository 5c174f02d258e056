"""Takes shallow copies of the attributes of modules, to find and undo what a forward assigns, adds or removes.

1. The class and each attribute of each module are kept by identity. A parametrization replaces the class.
2. So are the items of attributes that are lists, sets, deques or dicts, and of such containers in a small one. Hooks,
   children, parameters and buffers are items of such dicts.

The tensors among all this are only listed, for a `Snapshot`. So these copies hold until something is assigned, and one
set of them usually serves a whole run.
"""

import operator
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from wavelet._utils._torch.modules import buffer_table, parameter_table
from wavelet.model.buffers_and_attributes import OF_EVERY_MODULE

CONTAINERS = frozenset({dict, OrderedDict, defaultdict, list, set, deque})
_DICT_METHODS = "__iter__", "__setitem__", "clear", "copy", "update", "values"
_MAX_OPENED_ITEMS = 64
"""The containers and tensors in a container of at most so many items are captured too. Larger ones are tables."""
_MAX_NESTED_ITEMS = 2**16
"""Copying a larger inner container, such as a vocabulary, would slow every batch."""


class Withheld:
    """Marks the class of a tensor whose values cannot be read or written until its engine has drained."""

    def drain_engine(self) -> None:
        """Drain that engine, which gives the tensor its own class back. This raises in the engine's own loss."""
        raise NotImplementedError


class Change(NamedTuple):
    """Something that differs from how it was captured.

    Args:
        name: The path of the changed attribute, followed by the key if an item of a dict has changed.
    """

    name: str
    is_buffer: bool


class Container(NamedTuple):
    """A container and a shallow copy of it. It is a module's ``__dict__``, one of torch's tables, or the user's."""

    name: str
    live: Any
    copy: Any


class ModuleContents:
    """Shallow copies of what some modules hold now. It takes pairs of path and module, as from ``named_modules``.

    Attributes:
        attributes: A copy of each module's ``__dict__``.
        filled: The containers that are not empty.
        parameters, buffers, other_tensors: The modules' tensors, as pairs of name and tensor.
    """

    def __init__(self, modules: Iterable[tuple[str, nn.Module]]) -> None:
        self.modules = list(modules)
        self._instances = [module for _, module in self.modules]
        self._classes = list(map(type, self._instances))
        self.attributes: list[dict[str, Any]] = []
        self.filled: list[Container] = []
        self.parameters: list[tuple[str, Tensor]] = []
        self.buffers: list[tuple[str, Tensor]] = []
        self.other_tensors: list[tuple[str, Tensor]] = []
        self._empty: list[Any] = []  # most containers are empty hook tables, which need no copy
        for path, module in self.modules:
            self._capture(path, module)
        # Comparing the items of all dicts in one pass is far quicker than one container at a time.
        self._dicts = [container.live for container in self.filled if isinstance(container.live, dict)]
        self._lengths = list(map(len, self._dicts))
        self._keys = list(chain.from_iterable(self._dicts))
        self._values = list(chain.from_iterable(map(dict.values, self._dicts)))
        self._sequences = [container for container in self.filled if not isinstance(container.live, dict)]
        self._buffer_tables = [container for container in self.filled if container.name.endswith("_buffers")]

    def is_current(self) -> bool:
        """Whether copying the modules again would give the very same objects."""
        return (
            not any(self._empty)
            and list(map(type, self._instances)) == self._classes
            and self._have_dicts_same_values()
            and all(map(operator.is_, chain.from_iterable(self._dicts), self._keys))
            and all(has_same_items(live, copy) for _, live, copy in self._sequences)
        )

    def changes(self) -> Iterator[Change]:
        """Yield what has been assigned, added or removed."""
        for container in self._sequences if self._have_dicts_same_values() else self.filled:
            yield from _changes_in(container)

        if any(self._empty):
            grown = {id(container) for container in self._empty if container}
            for path, module in self.modules:
                for name, value in vars(module).items():
                    if id(value) in grown:
                        yield Change(f"{path}.{name}", is_buffer=False)

    def replaced_buffers(self) -> Iterator[Change]:
        """Yield the `changes` that concern buffers."""
        for table in self._buffer_tables:
            yield from (change for change in _changes_in(table) if change.is_buffer)

    def restore(self) -> None:
        """Undo the changes. Containers keep their identity, since other objects may hold them too."""
        for module, kind in zip(self._instances, self._classes, strict=True):
            if type(module) is not kind:
                module.__class__ = kind
        for container in self._empty:
            container.clear()
        for _, live, copy in self.filled:
            live.clear()
            if isinstance(live, (dict, set)):
                live.update(copy)
            else:
                live.extend(copy)

    def _capture(self, path: str, module: nn.Module) -> None:
        attributes = vars(module).copy()
        self.attributes.append(attributes)
        self.filled.append(Container(path, vars(module), attributes))
        for name, value in attributes.items():
            if type(value) is Tensor:
                self.other_tensors.append((f"{path}.{name}", value))
            elif _is_container(type(value)) and not value:
                self._empty.append(value)
            elif _is_container(type(value)):
                self.filled.append(Container(f"{path}.{name}", value, value.copy()))
                if name not in OF_EVERY_MODULE and len(value) <= _MAX_OPENED_ITEMS:
                    self._capture_items(f"{path}.{name}", value)
        for found, table in ((self.parameters, parameter_table(module)), (self.buffers, buffer_table(module))):
            for name, tensor in table.items():
                if tensor is not None:
                    found.append((f"{path}.{name}", tensor))

    def _capture_items(self, name: str, container: Any) -> None:
        """Capture the containers and the tensors in one of the user's containers."""
        for key, item in container.items() if isinstance(container, dict) else enumerate(container):
            if _is_container(type(item)) and len(item) <= _MAX_NESTED_ITEMS:
                self.filled.append(Container(f"{name}.{key}", item, item.copy()))
            elif type(item) is Tensor:
                self.other_tensors.append((f"{name}.{key}", item))

    def _have_dicts_same_values(self) -> bool:
        values = chain.from_iterable(map(dict.values, self._dicts))
        return list(map(len, self._dicts)) == self._lengths and all(map(operator.is_, values, self._values))


def _is_container(kind: type) -> bool:
    """A subclass of dict, such as Lightning's ``hparams``, counts if it is read and written as a dict is."""
    if kind in CONTAINERS:
        return True
    return issubclass(kind, dict) and all(getattr(kind, name) is getattr(dict, name) for name in _DICT_METHODS)


def _changes_in(container: Container) -> Iterator[Change]:
    name, live, copy = container
    if isinstance(live, dict):
        if are_identical(live.values(), copy.values()):
            return
        for key in {**copy, **live}:
            if not is_same(live.get(key), copy.get(key)):
                full_name = f"{name}.{key}".replace("_buffers.", "")
                yield Change(full_name, name.endswith("_buffers"))
    elif isinstance(live, set):
        if live != copy:
            yield Change(name, is_buffer=False)
    elif len(live) != len(copy) or not all(map(is_same, live, copy)):
        yield Change(name, is_buffer=False)


def is_same(now: Any, before: Any) -> bool:
    """Whether a value is the same object, or an equal number, string or shape that a forward has assigned again."""
    if now is before:
        return True
    return type(now) is type(before) and isinstance(now, (int, float, str, torch.Size)) and now == before


def are_identical(first: Any, second: Any) -> bool:
    """Whether two collections have the same objects in the same order."""
    return len(first) == len(second) and all(map(operator.is_, first, second))


def has_same_items(current: Any, copy: Any) -> bool:
    """Whether a container is as it was when it was copied."""
    if type(current) is not type(copy):
        return False
    if isinstance(copy, set):
        return bool(current == copy)
    if isinstance(copy, dict):
        return are_identical(current, copy) and are_identical(current.values(), copy.values())
    return are_identical(current, copy)
