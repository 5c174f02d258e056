"""Finds the Python objects that a loss function can reach, by reading its code. Nothing is run.

1. A function of the user's reaches its closure, its default arguments, its own attributes, and the globals and imports
   that its code names. `UsersModules` says which functions and classes are the user's.
2. A module, a namespace, or an object, class or Python module of the user's, reaches the attributes that any reached
   code names. So a loss that is a method of a training script does not reach that script's data loader.
3. A container reaches its items. If the user has defined its class, rule 2 applies too.
4. A library's object reaches only the attributes that code names right after it, as in ``self.args.weight``, since
   restoring a part of a logger or of a queue would break it. An object that holds only plain values reaches them all.
5. The functions that are running, such as the script's ``train``, are not part of the loss, even if it calls
   ``model.train()``. A decorator of the loss is, even if it also wraps a running function.
6. Code names no layer of a list. So the user's classes of layers are reached wherever they are, and so is each layer
   that holds more than a `Snapshot` restores. Following all layers would slow every batch.
7. Containers are opened from the smallest to the largest, as long as `MAX_ITEMS` allows. The others are data.
8. A library's learning-rate scheduler reaches all of its attributes, and an optimizer the settings of its groups.
9. An object whose operators compute names, as when ``stats["seen"] += 1`` calls ``setattr``, reaches all attributes.

For example, ``self.meter.add(loss)`` reaches ``self.meter``, the method ``add`` of its class, and the list
``self.values`` that this appends to.
"""

from __future__ import annotations

import argparse
import array
import heapq
import random
import sys
import threading
import traceback
from collections import ChainMap, UserDict, UserList, deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.modules import child_table, parameter_table
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state.held import UNSET, contents_of, dict_of, own_attributes, parts_of_callable
from wavelet.safety.state.special_methods import CALLED_WITHOUT_NAME, has_operator_that_computes_names
from wavelet.safety.state.user_code import (
    AllAttributeNames,
    AttributeNames,
    CodeNames,
    UserCode,
    UsersModules,
    names_in,
)

__all__ = ["UNSET", "Named", "Owner", "Reach", "contents_of", "dict_of", "own_attributes"]

CONTAINERS = (dict, list, set, deque)
"""The containers that can be written."""
FLAT_ARRAYS = (array.array, bytearray)
"""The standard library's array types, which can grow."""
MAX_ITEMS = 2**17
"""How many items of containers a loss reaches in all. Copying and comparing them takes a few milliseconds."""

_ITEMS_PER_OBJECT = 100
"""Looking into an object costs as much as copying so many numbers or texts."""
_MIN_SHARDS = 100
"""From this many lists on, they may count as one group of shards. Opening each would take as long as all else."""
_MAX_LINKS = 4
"""How often one attribute is followed in a chain of objects. A linked list has no container at which rule 7 ends it."""
_SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
_ARRAYS_AND_GENERATORS = numpy.ndarray, numpy.random.Generator, numpy.random.RandomState, random.Random, torch.Generator
_NAMESPACES = SimpleNamespace, argparse.Namespace, threading.local
_WRAP_CONTAINERS = UserDict, UserList, ChainMap
_WRAPPED_CONTAINERS = AttributeNames({"data", "maps"})
"""The attributes in which the classes of `_WRAP_CONTAINERS` keep their items."""
_HOLD_STATE = (*_ARRAYS_AND_GENERATORS, *FLAT_ARRAYS, *_NAMESPACES, *_WRAP_CONTAINERS, *CONTAINERS, Iterator, tuple)
"""What a layer's forward may change, and a `Snapshot` does not look into."""
_SAMPLED_ITEMS, _SAMPLED_DEPTH = 4, 3
"""How much of a library's containers is looked at to tell whether they hold only values. Their items are all alike."""
_ALL_ATTRIBUTES = AllAttributeNames()
_LIGHTNING_SCHEDULERS = frozenset({"lr_schedulers", "lr_scheduler_configs"})
_LIGHTNING_OPTIMIZERS = frozenset({"optimizers", "param_groups"})
_LIGHTNING_STRATEGY = "_trainer", "_accelerator_connector", "strategy"
"""The path from a Lightning module to its schedulers and optimizers. Its accessors are library code, and not read."""
_GRADIENT_UTILITIES = frozenset({"clip_grad_norm_", "clip_grad_value_", "clip_gradients"})
"""The functions of torch and Lightning that read ``.grad``."""
_LIGHTNING_GRAD_NORM = frozenset({("utilities", "grad_norm"), ("grads", "grad_norm"), ("", "grad_norm")})
"""Lightning's ``grad_norm``, named after its module or in an import. The name alone often stands for a number."""


class Named(NamedTuple):
    """A value, and the expression by which the user's code knows it."""

    name: str
    value: Any


class Owner(NamedTuple):
    """An object, those of its attributes that may be assigned, and whether only a library's code assigns them."""

    name: str
    value: Any
    assigned: AttributeNames
    by_library: bool = False


class Reach:
    """The objects that a loss function and the model's own forward can reach.

    Args:
        loss: The engine's loss function. If an integration has wrapped the user's function, the search starts at the
            user's function.
        tree: The model, with cached lists of its modules and their classes.

    Attributes:
        values: Each reached object other than a number, a string or a container, once.
        containers, large_containers: The mutable containers within `MAX_ITEMS`, and those beyond it.
        shards: Groups of many lists that together exceed `MAX_ITEMS`, each under the name of its container.
        left_out: The containers, arrays of objects and links of a chain whose objects were beyond a limit.
        cells: The closure cells of the reached functions.
        global_names: The name of each reached global, with the dict of globals that has it or will get it.
        owners: The objects with attributes, except for the model's modules, which a `Snapshot` restores.
        unrestored: The library objects that hold more than plain values, and so are reached only in part (rule 4).
        names: The globals, attributes and imports that the reached code names.
        users: Tells the user's code from library code.
    """

    def __init__(self, loss: Any, tree: ModuleTree) -> None:
        self.values: list[Named] = []
        self.containers: list[Named] = []
        self.large_containers: list[Named] = []
        self.shards: list[Named] = []
        self.left_out: list[Named] = []
        self.cells: list[Named] = []
        self.global_names: list[Named] = []
        self.owners: list[Owner] = []
        self.unrestored: list[Named] = []
        code = UserCode.behind(loss)
        self.users = UsersModules(code)
        self._code = code
        self._tree = tree
        self._running = {frame.f_code for frame, _ in traceback.walk_stack(sys._getframe())}
        self._running.difference_update(_decorator_of(code.function))
        self.names = CodeNames(attributes=AttributeNames({*CALLED_WITHOUT_NAME}))
        self._seen: dict[int, Any] = {}  # holding the values keeps their ids unique
        self._is_users: dict[int, bool] = {}  # by the id of a class
        self._computes_names: dict[int, bool] = {}  # likewise, whether rule 9 applies
        self._unopened: list[tuple[int, int, Named]] = []  # a heap by length, and then by the order of finding
        self._items_left = MAX_ITEMS
        self._with_any_name: list[Named] = []  # the objects of rule 2
        self._has_new_names = False
        self._pending = deque([Named(code.owner_name, code.owner), Named("loss", code.function), *self._layers()])
        while self._pending or self._has_new_names or self._unopened:
            if self._pending:
                self._visit(self._pending.popleft())
            elif self._has_new_names:
                self._follow_new_names()
            else:
                self._open(heapq.heappop(self._unopened)[-1])

    def named_among(self, attributes: Mapping[str, Any]) -> set[str]:
        """Return those of an object's attributes that any reached code names."""
        return self.names.attributes.among(attributes)

    def may_read_gradients(self) -> bool:
        """Whether any reached code names ``.grad``, or a library's function that does."""
        functions = (value for _, value in self.values if type(value) is FunctionType)
        codes = {function.__code__ for function in functions} - self._running
        return any(_names_gradients(names_in(code)) for code in codes)

    def _layers(self) -> Iterator[Named]:
        """Yield the model, and the layers and classes of rule 6."""
        yield Named("model", self._tree.root)
        users_classes = list(filter(self._is_users_class, self._tree.classes))
        for kind, layers in self._tree.holders().items():
            if issubclass(kind, _HOLD_STATE) or self._is_users_class(kind):
                # A library's layers keep their settings in nested dicts.
                holders = [layer for layer in layers if kind not in CONTAINERS or type(layer[1]) in users_classes]
                yield from (Named(f"model.{path}", layer) for path, layer in holders)
        for kind in users_classes:
            yield from _classes_of(kind)

    def _is_users_class(self, kind: type) -> bool:
        if id(kind) not in self._is_users:
            self._is_users[id(kind)] = self.users.define(kind)
        return self._is_users[id(kind)]

    def _is_users_object(self, value: Any) -> bool:
        """The owner's own class may be Wavelet's, and only derive from the trainer that defines the loss."""
        kinds = type(value).__mro__ if value is self._code.owner else (type(value),)
        return any(map(self._is_users_class, kinds))

    def _visit(self, named: Named) -> None:
        name, value = named
        kind = type(value)  # ``isinstance`` would run the code of a proxy
        if kind in _SCALARS or id(value) in self._seen:
            return
        self._seen[id(value)] = value
        is_container = issubclass(kind, (*CONTAINERS, tuple))
        if is_container:
            heapq.heappush(self._unopened, (_builtin_base(kind).__len__(value), len(self._seen), named))
        else:
            self.values.append(named)

        self._add_unnamed_state(named)
        if kind is FunctionType:
            self._follow_function(value)
        elif issubclass(kind, (ModuleType, type)):
            if self.users.define(value):
                self._add_owner(named)
        elif issubclass(kind, (nn.Module, *_NAMESPACES, *_WRAP_CONTAINERS)) or self._is_users_object(value):
            self._add_owner(named)
            if id(kind) not in self._seen:
                self._pending.extend(_classes_of(kind))
        elif parts := parts_of_callable(value):
            self._pending.extend(Named("self" if kind is MethodType else name, part) for part in parts)
        elif issubclass(kind, Tensor):
            self.owners.append(Owner(*named, self.names.assigned))
        elif kind is numpy.ndarray and value.dtype == object:
            self._add_array_of_objects(named)
        elif not is_container:
            self._add_object_of_library(named)

    def _add_array_of_objects(self, array: Named) -> None:
        if array.value.size * _ITEMS_PER_OBJECT <= self._items_left:
            self._pending.append(Named(array.name, tuple(array.value.flat)))
        else:
            self.left_out.append(array)

    def _add_unnamed_state(self, named: Named) -> None:
        """Reach state that no code names: in optimizers, schedulers and objects that compute names (rules 8, 9)."""
        if issubclass(type(named.value), Optimizer):
            self._add_settings(named)
        elif self._reaches_all_attributes(named.value):
            self.owners.append(Owner(*named, _ALL_ATTRIBUTES))
            self._follow_attributes(named, _ALL_ATTRIBUTES)

    def _reaches_all_attributes(self, value: Any) -> bool:
        """Whether a value is a library's scheduler (rule 8), or computes the names of its attributes (rule 9)."""
        kind = type(value)
        if issubclass(kind, (FunctionType, type, Tensor, nn.Module)) or value is self._code.owner:
            return False
        if id(kind) not in self._computes_names:
            users_bases = filter(self._is_users_class, kind.__mro__)
            self._computes_names[id(kind)] = any(map(has_operator_that_computes_names, users_bases))
        return self._computes_names[id(kind)] or self._is_scheduler(value)

    def _is_scheduler(self, value: Any) -> bool:
        """Whether a value is a library's learning-rate scheduler.

        The schedulers of torch, timm and Accelerate share no base class. Each has a ``step``, and holds its optimizers.
        """
        stepping = [base for base in type(value).__mro__ if "step" in vars(base)]
        if all(self._is_users_class(base) or base.__module__.startswith("wavelet.") for base in stepping):
            return False
        return not own_attributes(value).keys().isdisjoint({"optimizer", "optimizers"})

    def _add_settings(self, optimizer: Named) -> None:
        """Reach the settings of an optimizer's groups (rule 8). Opening their parameters would slow every batch."""
        held = own_attributes(optimizer.value)
        self._pending.append(Named(f"{optimizer.name}.optimizer", held.get("optimizer")))  # the one inside a wrapper
        for index, group in enumerate(held.get("param_groups", ())):
            name = f"{optimizer.name}.param_groups[{index}]"
            self.containers.append(Named(name, group))
            self._pending.extend(Named(f"{name}[{key!r}]", value) for key, value in group.items() if key != "params")

    def _follow_function(self, function: FunctionType) -> None:
        if wrapped := vars(function).get("__wrapped__"):  # as under ``@torch.no_grad()``
            self._pending.append(Named(function.__name__, wrapped))
        code = function.__code__
        if not self.users.define(function) or code in self._running:
            return
        self._pending.append(Named(function.__name__, vars(function)))
        names = names_in(code)
        num_known = len(self.names.attributes) + len(self.names.pairs)
        self.names.update(names)
        self._has_new_names |= len(self.names.attributes) + len(self.names.pairs) > num_known
        self._pending.extend(_imported_modules(names.imports, function))
        self._pending.extend(_held_by_lightning(self._code.owner, names.attributes.whole))
        for name in sorted(names.globals):
            self.global_names.append(Named(name, function.__globals__))
            self._pending.append(Named(name, function.__globals__.get(name)))
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            self.cells.append(Named(name, cell))
            self._pending.append(Named(name, contents_of(cell)))
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self._pending.append(Named(f"a default argument of {function.__name__}", default))

    def _add_owner(self, owner: Named) -> None:
        """Reach each attribute of an object that any reached code names (rule 2)."""
        self._with_any_name.append(owner)
        if id(owner.value) not in self._tree.by_id:
            self.owners.append(Owner(*owner, self.names.assigned))
        if issubclass(type(owner.value), _WRAP_CONTAINERS):
            self.owners.append(Owner(*owner, _WRAPPED_CONTAINERS))
            self._follow_attributes(owner, _WRAPPED_CONTAINERS)
        self._follow_attributes(owner, self.names.attributes)

    def _add_object_of_library(self, owner: Named) -> None:
        """Reach into a library's object (rule 4). Wavelet's own are left out, since they change in every call."""
        held = own_attributes(owner.value)
        if not held or type(owner.value).__module__.startswith("wavelet."):
            return
        self.owners.append(Owner(*owner, self.names.assigned))
        if not callable(owner.value) and all(_is_value(value, _SAMPLED_DEPTH) for value in held.values()):
            self.owners.append(Owner(*owner, AttributeNames({*held}), by_library=True))
            self._follow_attributes(owner, AttributeNames({*held}))
        else:
            self.unrestored.append(owner)
            self._follow_pairs(owner)

    def _follow_new_names(self) -> None:
        """A function that was found later may name more attributes of the objects that were found before it."""
        self._has_new_names = False
        for owner in self._with_any_name:
            self._follow_attributes(owner, self.names.attributes)
        for owner in self.unrestored:
            self._follow_pairs(owner)

    def _follow_pairs(self, owner: Named) -> None:
        if owner.name == "self":  # whose attributes are those of some other object
            return
        known_as = owner.name.rpartition(".")[2].lstrip("_")  # a property ``trainer`` returns ``_trainer``
        held = own_attributes(owner.value)
        for attribute in sorted(self.names.attributes.among(held)):
            if (known_as, attribute) in self.names.pairs:
                self._pending.append(Named(f"{owner.name}.{attribute}", held[attribute]))

    def _follow_attributes(self, owner: Named, names: AttributeNames) -> None:
        held = own_attributes(owner.value)
        found = names.among(held)
        if issubclass(type(owner.value), nn.Module):
            if any(type(held[attribute]) not in _SCALARS for attribute in found):
                # A layer may move state there from its parameters, as quantized ones do.
                self._pending.extend(_attributes_of_parameters(owner))
            for members in (child_table(owner.value), parameter_table(owner.value)):
                for member in sorted(names.among(members.keys())):
                    self._pending.append(Named(f"{owner.name}.{member}", members[member]))
        elif any(owner.value is base for base in type(self._code.owner).__mro__):
            found.difference_update(self._code.postponed)
        for attribute in sorted(found):
            value = held[attribute]
            if type(value) in _SCALARS or id(value) in self._seen:
                continue
            is_within_links = owner.name.split(".").count(attribute) < _MAX_LINKS
            (self._pending if is_within_links else self.left_out).append(Named(f"{owner.name}.{attribute}", value))

    def _open(self, container: Named) -> None:
        """Open a container if it fits in `MAX_ITEMS` (rule 7). Its objects are reached all together or not at all."""
        name, value = container
        base = _builtin_base(type(value))
        length = base.__len__(value)
        fits = length <= self._items_left
        if base is not tuple:
            (self.containers if fits else self.large_containers).append(container)
        if not fits:
            self.left_out.append(container)
            return
        self._items_left -= length
        items = list(dict.values(value) if base is dict else base.__iter__(value))
        num_objects = length - sum(map(_SCALARS.__contains__, map(type, items)))
        if not num_objects:
            return
        if num_objects * _ITEMS_PER_OBJECT > self._items_left:
            self.left_out.append(container)
            return
        if _are_shards(items):
            self.shards.append(Named(name, items))
            return
        self._items_left -= num_objects * _ITEMS_PER_OBJECT
        keys: Iterable[Any] = list(dict.keys(value)) if base is dict else range(length)
        for key, item in zip(keys, items, strict=False):
            if type(item) not in _SCALARS:
                self._pending.append(Named(f"{name}[{key!r}]" if type(key) in _SCALARS else f"{name}[...]", item))


def _decorator_of(loss: Any) -> Iterator[CodeType]:
    """Yield the code of the wrapper that a decorator has put around the loss, if there is one."""
    function, *_ = parts_of_callable(loss) or (loss,)
    is_wrapper = "__wrapped__" in own_attributes(loss) or "__wrapped__" in own_attributes(function)
    if is_wrapper and type(function) is FunctionType:
        yield function.__code__


def _held_by_lightning(module: Any, attributes: set[str]) -> Iterator[Named]:
    """Yield the schedulers and optimizers of a Lightning module that code with these attribute names can get."""
    if attributes & _LIGHTNING_SCHEDULERS:
        for config in _of_strategy(module, "lr_scheduler_configs"):
            yield Named("self.lr_schedulers()", config.scheduler)
    if attributes & _LIGHTNING_OPTIMIZERS:
        for optimizer in _of_strategy(module, "_optimizers"):
            yield Named("self.optimizers()", optimizer)


def _of_strategy(module: Any, name: str) -> Any:
    found = module
    for attribute in (*_LIGHTNING_STRATEGY, name):
        found = own_attributes(found).get(attribute)
    return found or ()


def _names_gradients(names: CodeNames) -> bool:
    if _GRADIENT_UTILITIES & (names.attributes.whole | names.globals) or _LIGHTNING_GRAD_NORM & names.pairs:
        return True
    owners = {owner for owner, attribute in names.pairs if attribute == "grad"}
    return "grad" in names.attributes.whole and owners != {"autograd"}


def _are_shards(items: list[Any]) -> bool:
    are_many_lists = len(items) >= _MIN_SHARDS and set(map(type, items)) == {list}
    return are_many_lists and len(items) * min(map(len, items)) > MAX_ITEMS


def _builtin_base(kind: type) -> Any:
    """Return the built-in container from which a class derives. Its methods run no code of the user's."""
    return next(base for base in (*CONTAINERS, tuple) if issubclass(kind, base))


def _imported_modules(imports: Iterable[str], function: FunctionType) -> Iterator[Named]:
    """Yield the Python modules that a function may import. A name may be relative to any package above it."""
    for name in sorted(imports):
        packages = (function.__globals__.get("__package__") or "").split(".")
        for depth in range(len(packages) + 1):
            path = ".".join(filter(None, [*packages[:depth], name]))
            yield Named(path, sys.modules.get(path))


def _classes_of(kind: type) -> Iterator[Named]:
    return (Named(base.__name__, base) for base in kind.__mro__)


def _is_value(value: Any, depth: int) -> bool:
    """Whether a value is a number, string, array or generator, or a container whose first items are."""
    kind = type(value)
    if not issubclass(kind, (*CONTAINERS, tuple)):
        return kind in _SCALARS or issubclass(kind, (int, float, str, Tensor, *_ARRAYS_AND_GENERATORS))
    items = dict.values(value) if issubclass(kind, dict) else _builtin_base(kind).__iter__(value)
    return not depth or all(_is_value(item, depth - 1) for item in list(islice(items, _SAMPLED_ITEMS)))


def _attributes_of_parameters(module: Named) -> Iterator[Named]:
    for name, parameter in parameter_table(module.value).items():
        if parameter is not None and vars(parameter):
            yield Named(f"{module.name}.{name}", vars(parameter))
