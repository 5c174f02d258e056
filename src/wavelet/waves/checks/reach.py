"""Finding the Python objects that a loss function can reach, by reading its code. Nothing is run.

1. A function of the user's reaches its closure, its default arguments, its own attributes and the globals that its
   code names.
2. A namespace, or an object, class or Python module of the user's, reaches the attributes that any reached code names.
   So a loss that is a method of a training script does not reach that script's data loader.
3. A container reaches its items, and a library's object that holds only values reaches all of those.
4. The functions that are running, such as the script's ``train``, are not part of the loss, even if it calls
   ``model.train()``.
5. A layer that holds an array, a generator, an iterator or an object of the user's is reached wherever it is, since
   code names no layer of a list. Following all layers would slow every batch.
6. Other objects and functions of libraries, Wavelet's included, reach nothing. Restoring a part of a logger or of a
   progress bar would break it.

For example, ``self.meter.add(loss)`` reaches ``self.meter``, the method ``add`` of its class, and the list
``self.values`` that this appends to.
"""

from __future__ import annotations

import argparse
import dis
import os
import random
import site
import sys
import sysconfig
import traceback
from collections import deque
from collections.abc import Iterator
from functools import lru_cache, partial
from pathlib import Path
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.modules import child_table, parameter_table
from wavelet.devices.batches import attributes_held_by, holds_values
from wavelet.waves.module_tree import ModuleTree

CONTAINERS = (dict, list, set, deque)
"""The containers that can be written."""
UNSET: Any = object()
"""Stands for a variable or an attribute that has no value."""

_SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
_HOLD_STATE = (
    *(numpy.ndarray, numpy.random.Generator, numpy.random.RandomState, random.Random, torch.Generator),
    *(SimpleNamespace, argparse.Namespace, Iterator, tuple),
)
"""What a layer's forward may change, and a `Snapshot` does not look into."""
_MAX_OPENED_ITEMS = 1024
"""The items of a larger container are taken for data. Looking at each of them would slow every batch."""
_CALLED_WITHOUT_NAME = (
    "forward",
    "__call__",
    "__getitem__",
    "__setitem__",
    "__iadd__",
    "__next__",
    "__enter__",
    "__exit__",
)
"""The methods that code runs without naming them."""
_MAX_REMEMBERED_FUNCTIONS = 4096
"""More than a loss reaches. There is a limit since a program may compile functions without end."""
_LIBRARY_FOLDERS = (
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
    *site.getsitepackages(),
    site.getusersitepackages(),
    Path(torch.__file__).parent,
    Path(__file__).parents[2],
)
_LIBRARY_FILES = ("<frozen ", *(f"{folder}{os.sep}" for folder in _LIBRARY_FOLDERS))
"""How their names begin."""


class Named(NamedTuple):
    """A value, and the expression by which the user's code knows it."""

    name: str
    value: Any


class _Names(NamedTuple):
    globals: set[str]
    attributes: set[str]
    assigned_attributes: set[str]


class Reach:
    """What a loss function and the model's own forward reach.

    Attributes:
        values: all that is no number or text, each once.
        cells: of the closures.
        global_names: each with the dict of globals that has it or will get it.
        attributes: those that may be assigned, each as its expression, its object and its name.
    """

    def __init__(self, loss: Any, tree: ModuleTree) -> None:
        self.values: list[Named] = []
        self.cells: list[Named] = []
        self.global_names: list[Named] = []
        self.attributes: list[tuple[str, Any, str]] = []
        self._seen: set[int] = set()  # `values` keeps these ids unique
        self._pending = deque([Named("loss", loss), Named("model", tree.root)])
        for kind, layers in tree.holders().items():
            if issubclass(kind, _HOLD_STATE) or is_users(kind):
                self._pending.extend(Named(f"model.{path}", layer) for path, layer in layers)
        self._names = set(_CALLED_WITHOUT_NAME)
        self._running = {frame.f_code for frame, _ in traceback.walk_stack(sys._getframe())}
        self._assigned: set[str] = set()
        self._owners: list[tuple[Named, set[str]]] = []  # each with the names that were looked up in it
        while self._pending:
            while self._pending:
                self._visit(self._pending.popleft())
            for owner, looked_up in self._owners:  # a function that was found later may name more attributes
                for attribute in sorted(_among(self._names - looked_up, owner.value)):
                    self._follow_attribute(owner, attribute)
                looked_up.update(self._names)
        for (name, value), _ in self._owners:
            if not issubclass(type(value), nn.Module):  # whose attributes a `Snapshot` restores
                self.attributes += [(f"{name}.{attribute}", value, attribute) for attribute in sorted(self._assigned)]

    def _visit(self, named: Named) -> None:
        name, value = named
        kind = type(value)  # ``isinstance`` would run the code of a proxy
        if kind in _SCALARS or id(value) in self._seen:
            return
        self._seen.add(id(value))
        self.values.append(named)
        if kind is FunctionType:
            self._follow_function(value)
        elif issubclass(kind, (ModuleType, type)):
            if is_users(value):
                self._owners.append((named, set()))
        elif issubclass(kind, (*CONTAINERS, tuple)):
            self._pending.extend(_items_of(named))
        elif issubclass(kind, (nn.Module, SimpleNamespace, argparse.Namespace)) or is_users(kind):
            self._owners.append((named, set()))
            self._pending.extend(Named(base.__name__, base) for base in kind.__mro__)
        elif parts := _parts_of_callable(value):
            self._pending.extend(Named("self" if kind is MethodType else name, part) for part in parts)
        elif not issubclass(kind, Tensor) and holds_values(value):
            self._owners.append((named, set()))  # the user's code may give it further attributes
            for attribute in attributes_held_by(value):
                self.attributes.append((f"{name}.{attribute}", value, attribute))
                self._follow_attribute(named, attribute)

    def _follow_function(self, function: FunctionType) -> None:
        if wrapped := vars(function).get("__wrapped__"):  # as under ``@torch.no_grad()``
            self._pending.append(Named(function.__name__, wrapped))
        code = function.__code__
        if code.co_filename.startswith(_LIBRARY_FILES) or code in self._running:
            return
        self._pending.append(Named(function.__name__, vars(function)))
        names = _names_in(code)
        self._names |= names.attributes
        self._assigned |= names.assigned_attributes
        for name in sorted(names.globals):
            self.global_names.append(Named(name, function.__globals__))
            self._pending.append(Named(name, function.__globals__.get(name)))
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            self.cells.append(Named(name, cell))
            self._pending.append(Named(name, contents_of(cell)))
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self._pending.append(Named(f"a default argument of {function.__name__}", default))

    def _follow_attribute(self, owner: Named, attribute: str) -> None:
        value = own_attribute(owner.value, attribute)
        if issubclass(type(owner.value), nn.Module):
            if value is UNSET:
                value = child_table(owner.value).get(attribute, UNSET)
            elif type(value) not in _SCALARS:  # a layer may move state there from its parameters, as quantized ones do
                self._pending.extend(_attributes_of_parameters(owner))
        if value is not UNSET:
            self._pending.append(Named(f"{owner.name}.{attribute}", value))


def contents_of(cell: CellType) -> Any:
    """Return the value of a closure's variable, or `UNSET`."""
    try:
        return cell.cell_contents
    except ValueError:
        return UNSET


def own_attribute(owner: Any, name: str) -> Any:
    """Return what an object itself holds under a name, or `UNSET`. No property runs."""
    if isinstance(getattr(type(owner), name, None), MemberDescriptorType):
        return getattr(owner, name, UNSET)
    base: Any = type if isinstance(owner, type) else object
    try:
        return base.__getattribute__(owner, "__dict__").get(name, UNSET)
    except AttributeError:
        return UNSET


def _among(names: set[str], owner: Any) -> set[str]:
    """Leave out the names that a module does not have, which are nearly all."""
    if not issubclass(type(owner), nn.Module):
        return names
    return names.intersection((*vars(owner), *child_table(owner).keys()))


def _attributes_of_parameters(module: Named) -> Iterator[Named]:
    for name, parameter in parameter_table(module.value).items():
        if parameter is not None and vars(parameter):
            yield Named(f"{module.name}.{name}", vars(parameter))


def _items_of(container: Named) -> Iterator[Named]:
    name, items = container
    if len(items) > _MAX_OPENED_ITEMS:
        return
    for key, item in list(dict.items(items) if isinstance(items, dict) else enumerate(items)):
        if type(item) not in _SCALARS:
            yield Named(f"{name}[{key!r}]" if type(key) in _SCALARS else f"{name}[...]", item)


def _parts_of_callable(value: Any) -> tuple[Any, ...]:
    """Return the function and the arguments that a method, a partial function or a descriptor holds."""
    kind = type(value)
    if kind is MethodType:
        return value.__func__, value.__self__
    if kind is BuiltinMethodType:  # such as ``losses.append``
        return (value.__self__,)
    if kind is partial:
        return value.func, *value.args, *value.keywords.values()
    if kind is property:
        return value.fget, value.fset
    if kind in (staticmethod, classmethod):
        return (value.__func__,)
    return ()


def is_users(owner: type | ModuleType) -> bool:
    """Whether a class or a Python module is defined outside the standard library and the installed packages."""
    module = owner if isinstance(owner, ModuleType) else sys.modules.get(owner.__module__)
    if module is None:  # a job file or a plugin, which was loaded by its path
        return True
    file = vars(module).get("__file__")
    if file is None:  # it is built in, or is a notebook
        return module.__name__ == "__main__"
    return not file.startswith(_LIBRARY_FILES)


@lru_cache(maxsize=_MAX_REMEMBERED_FUNCTIONS)
def _names_in(code: CodeType) -> _Names:
    """Return what a function and those inside it name. Python's own names, such as ``__class__``, are left out."""
    names = _Names(set(), set(), set())
    for instruction in dis.get_instructions(code):
        if instruction.opcode not in dis.hasname or instruction.argval.startswith("__"):
            continue
        if instruction.opname.endswith("_GLOBAL"):
            names.globals.add(instruction.argval)
        else:
            names.attributes.add(instruction.argval)
        if instruction.opname in ("STORE_ATTR", "DELETE_ATTR"):
            names.assigned_attributes.add(instruction.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            for ours, inner in zip(names, _names_in(constant), strict=True):
                ours.update(inner)
    return names
