"""What the functions and methods whose code is not read write and return. They are known by their names.

Any other such function is taken to write to none of its arguments, and to return something new.
"""

from __future__ import annotations

import random
import weakref
from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial
from itertools import filterfalse
from typing import Any

import numpy
import torch
from torch import Tensor, nn

from wavelet.engine.runner.effects.noticing import is_noticed
from wavelet.engine.runner.effects.writes.objects import ARRAYS, BUILTIN_CONTAINERS, Objects, Reader, matching_names
from wavelet.engine.runner.effects.writes.scope import imported
from wavelet.engine.runner.effects.writes.tables import is_table, only_reads
from wavelet.engine.runner.effects.writes.values import (
    OTHER,
    SLICE,
    CallArguments,
    Existing,
    Made,
    Method,
    NestedFunction,
    Unseen,
    Value,
    Values,
    existing,
    holding,
    keys_in,
    tuple_of,
    union,
)
from wavelet.engine.runner.effects.writes.writer import Author, WriteKind, Writer
from wavelet.safety.state.user_code import is_installed

_WRITING_METHODS = {
    **dict.fromkeys(("append", "extend"), WriteKind.APPENDS),
    **dict.fromkeys(("add", "clear", "discard", "set", "setdefault", "update", "__setitem__"), WriteKind.ASSIGNS),
    **dict.fromkeys(("difference_update", "intersection_update", "move_to_end", "sort"), WriteKind.ASSIGNS),
    **dict.fromkeys(("appendleft", "extendleft", "insert", "pop", "popitem", "popleft", "push"), WriteKind.ACCUMULATES),
    **dict.fromkeys(("put", "put_nowait", "remove", "reverse", "rotate", "send", "subtract"), WriteKind.ACCUMULATES),
    **dict.fromkeys(("execute", "executemany", "write", "writelines", "writerow", "writerows"), WriteKind.ACCUMULATES),
    **dict.fromkeys(("symmetric_difference_update", "__delitem__", "__iadd__", "__next__"), WriteKind.ACCUMULATES),
}
"""The methods that change a container or another native object, such as a file or a database's cursor."""
_WRITING_METHODS_OF_ARRAYS = frozenset({"fill", "itemset", "partition", "put", "resize", "sort", "__setitem__"})
_WRITING_FUNCTIONS = frozenset(
    {
        *("at", "copyto", "fill_diagonal", "place", "put", "put_along_axis", "putmask", "shuffle"),
        *("heappop", "heappush", "heappushpop", "heapreplace", "heapify", "insort", "insort_left", "insort_right"),
        *("delitem", "iadd", "iconcat", "imul", "ior", "isub", "pack_into", "setitem"),
    }
)
"""These functions of NumPy and the standard library change their first argument."""
_VIEWS = frozenset(
    {
        *("as_tensor", "asanyarray", "asarray", "atleast_1d", "atleast_2d", "from_numpy", "frombuffer", "memoryview"),
        *("chunk", "contiguous", "cpu", "detach", "diagonal", "flatten", "moveaxis", "narrow", "permute", "ravel"),
        *("reshape", "select", "split", "squeeze", "swapaxes", "t", "to", "transpose", "unbind", "unsqueeze", "view"),
    }
)
"""The result of these functions and methods may share its memory with their first argument."""
_TAKE_ITEM = frozenset({"get", "pop", "setdefault", "__getitem__"})
_SELECT = frozenset({"choice", "getitem", "heappop", "max", "min", "next", "popitem", "popleft"})
_COLLECT = frozenset(
    {
        *("deque", "dict", "frozenset", "list", "OrderedDict", "set", "tuple"),
        *("chain", "cycle", "filter", "islice", "iter", "keys", "reversed", "values"),
        *("choices", "copy", "most_common", "nlargest", "nsmallest", "sample", "sorted"),
    }
)
"""These return a new container, or an iterator, with the items of their arguments."""
_MEMBERS_OF_MODULES = (
    *("buffers", "children", "items", "modules", "parameters", "state_dict", "values"),
    *("get_", "named_"),
)
"""How the methods of a module begin that return its layers or tensors."""
_GENERATORS = numpy.random.Generator, numpy.random.RandomState, random.Random, torch.Generator
KNOWN_BY_CLASS = (nn.Module, *ARRAYS, *_GENERATORS)
"""The code of a library's methods is not read for these objects."""


class Natives:
    """Applies those tables to a call."""

    def __init__(self, objects: Objects, writer: Writer, reader: Reader) -> None:
        self._objects = objects
        self._reader = reader
        self._writer = writer

    def method(self, method: Method, arguments: CallArguments) -> Values:
        """Return what a method may return, and judge its writes."""
        receiver, name = method.receiver, method.name
        self._write_keywords(arguments)
        if name in ("__setattr__", "__delattr__"):
            return self.function(name.strip("_"), arguments.after((receiver,)))
        if name in ("__getattr__", "__getattribute__"):
            return OTHER  # the lookup that has led here has tried the object's attributes already
        if name == "shuffle":
            self._write(arguments.at(0), WriteKind.ACCUMULATES)
        if not isinstance(receiver, Existing):
            return holding(()) if name == "numpy" else self._method_of_container(receiver, name, arguments)
        if is_table(receiver):
            if not only_reads(name, arguments):
                self._write((receiver,), WriteKind.ACCUMULATES)
            return (receiver,)
        if issubclass(receiver.kind, (Tensor, numpy.ndarray)):
            return self._method_of_array(receiver, name)
        if receiver.kind is numpy.ufunc:
            return self.function(name, arguments)
        if issubclass(receiver.kind, nn.Module):
            return self._members_of(receiver, name)
        if issubclass(receiver.kind, _GENERATORS):
            if not receiver.is_of_library:  # the global generators are always restored
                self._write((receiver,), WriteKind.ACCUMULATES)
            return self.function(name, arguments)
        if receiver.kind is ContextVar and name == "get":
            return union([receiver.part(".get()", receiver.value.get(None)), (Unseen(f"{receiver.name}.get()"),)])
        return self._method_of_container(receiver, name, arguments)

    def function(self, name: str, arguments: CallArguments) -> Values:
        """Return what a function or a class with this name may return, and judge its writes."""
        first = arguments.at(0)
        self._write_keywords(arguments)
        if name in _WRITING_FUNCTIONS or _is_in_place(name):
            self._write(first, WriteKind.ACCUMULATES)
        match name:
            case "getattr" if self._writer.site.author is not Author.USER and None in keys_in(arguments.at(1)):
                return OTHER  # a library looks for a hook or a setting, and not for just any attribute
            case "getattr":
                return union([self._objects.computed_attribute(first, arguments.at(1)), arguments.at(2)])
            case "setattr" | "delattr":
                for owner in first:
                    for attribute in matching_names(owner, arguments.at(1)):
                        self.assign_attribute(owner, attribute, arguments.at(2), WriteKind.ASSIGNS)
            case "vars":
                return self._objects.attribute(first, "__dict__")
            case "type":
                return self._objects.attribute(first, "__class__")
            case "eval" | "exec" | "import_module" | "__import__" if self._writer.site.author is Author.USER:
                return self._code_in_string(name, first)
            case _:
                return self._passed_on(name, arguments)
        return OTHER

    def getter(self, kind: str, arguments: CallArguments) -> Values:
        """Return the result of calling an ``itemgetter`` or an ``attrgetter`` of the module `operator`."""
        return self._objects.subscript(arguments.at(0), OTHER) if kind == "itemgetter" else (Unseen("attrgetter(...)"),)

    def iterate(self, iterables: Values) -> Values:
        """Return the items of a loop, and judge the advance of an iterator that is older than the call."""
        return union(map(self._items_of, iterables)) or OTHER

    def assign_attribute(self, owner: Value, name: str, values: Values, change: WriteKind) -> None:
        """Judge ``owner.name = value`` without the owner's own ``__setattr__``, and remember the value."""
        self._writer.attribute(owner, name, change)
        if isinstance(owner, (Existing, Made)):
            self._objects.stored_in(owner).put(values, name)

    def assign_item(self, container: Value, index: Values, values: Values, change: WriteKind) -> None:
        """Judge ``container[index] = value`` without the container's own ``__setitem__``, and remember the value."""
        is_module = isinstance(container, Existing) and issubclass(container.kind, nn.Module)
        if not is_module:
            self._writer.contents(container, change)
        if isinstance(container, (Existing, Made)):
            for key in keys_in(index):
                self._objects.stored_in(container).put(values, key)

    def _code_in_string(self, function: str, strings: Values) -> Values:
        """Return the result of a function that runs or imports what a string says."""
        if function == "eval":
            return (Unseen("eval(...)"),)
        paths = keys_in(strings)
        if function == "exec" or None in paths:
            self._writer.refuse(f"passes a string to {function}", "so Wavelet cannot tell what it changes")
        return union(imported(str(path), self._writer) for path in paths)

    def _passed_on(self, name: str, arguments: CallArguments) -> Values:
        """Return the result of a function that may return its arguments' items or memory."""
        first = arguments.at(0)
        match name:
            case "cast":
                return arguments.at(1)
            case "slice":
                return SLICE
            case "itemgetter" | "attrgetter":
                return (NestedFunction(name, None, partial(self.getter, name)),)
            case "zip" | "zip_longest":
                return holding(tuple_of(*map(self.iterate, arguments.positional)))
            case "enumerate":
                return holding(tuple_of(OTHER, self.iterate(first)))
            case _ if name in _SELECT:
                return union([self.iterate(first), *arguments.positional[1:]])
            case _ if name in _COLLECT:
                keywords = (values for _, values in arguments.keywords)
                items = (
                    union([self.iterate(values), self._objects.contents(values)]) for values in arguments.positional
                )
                return holding(union([*items, *keywords]))
            case _ if name in _VIEWS:
                return tuple(value for value in first if not isinstance(value, Made)) or OTHER
        return OTHER

    def _items_of(self, iterable: Value) -> Values:
        objects = self._objects
        kind = iterable.kind if isinstance(iterable, Existing) else object
        if issubclass(kind, Iterator) and is_installed(kind):
            self._write((iterable,), WriteKind.ACCUMULATES)
            return OTHER
        if method := objects.special_method(iterable, "__next__"):
            return self._reader.read(method, CallArguments(((iterable,),)))
        if method := objects.special_method(iterable, "__iter__"):
            iterators = self._reader.read(method, CallArguments(((iterable,),)), is_lookup=True)
            return self.iterate(tuple(iterator for iterator in iterators if iterator != iterable))
        return objects.keys((iterable,)) if issubclass(kind, dict) else objects.subscript((iterable,), OTHER)

    def _method_of_container(self, receiver: Value, name: str, arguments: CallArguments) -> Values:
        items = self._objects.native_items
        if name in _WRITING_METHODS:
            added = arguments.flattened()
            if name in ("extend", "extendleft", "update"):
                added = union([self._objects.contents(added), *(values for _, values in arguments.keywords)])
            self.assign_item(receiver, OTHER, added, _WRITING_METHODS[name])
        if name in _TAKE_ITEM:
            return union([items(receiver, arguments.at(0)), arguments.at(1)])
        if name == "items":
            return holding(tuple_of(self._objects.keys((receiver,)), items(receiver)))
        if name == "keys":
            return holding(self._objects.keys((receiver,)))
        if name in _SELECT:
            return items(receiver)
        is_container = not isinstance(receiver, Existing) or issubclass(receiver.kind, BUILTIN_CONTAINERS)
        return holding(items(receiver)) if name in _COLLECT and is_container else OTHER

    def _method_of_array(self, array: Existing, name: str) -> Values:
        is_tensor = issubclass(array.kind, Tensor) and not array.is_exported
        if _is_in_place(name) or (name in _WRITING_METHODS_OF_ARRAYS and not is_tensor):
            self._write((array,), WriteKind.ACCUMULATES)
        if name == "numpy":
            return (array.exported(),)
        return (array,) if name in _VIEWS or _is_in_place(name) else OTHER

    def _members_of(self, module: Existing, name: str) -> Values:
        """A snapshot restores whatever a library's method does to a module, so only its result matters."""
        if not name.startswith(_MEMBERS_OF_MODULES):
            return OTHER
        has_tensors = any(word in name for word in ("parameter", "buffer", "state_dict"))
        members: Any = module.value.named_parameters() if has_tensors else module.value.named_modules()
        found = union(module.part(f".{path}".rstrip("."), member) for path, member in members)
        if name.startswith("get_"):
            return found
        return holding(tuple_of(OTHER, found) if name.startswith(("named_", "items")) else found)

    def _write_keywords(self, arguments: CallArguments) -> None:
        for keyword, values in arguments.keywords:
            if keyword in ("out", "file", "generator"):
                self._write(tuple(filterfalse(_is_standard_stream, values)), WriteKind.ACCUMULATES)

    def _write(self, targets: Values, change: WriteKind) -> None:
        for target in targets:
            self._writer.contents(target, change)


def may_write_by_name(name: str) -> bool:
    """Whether any function or method with this name writes."""
    return name in {*_WRITING_METHODS, *_WRITING_METHODS_OF_ARRAYS, *_WRITING_FUNCTIONS} or _is_in_place(name)


def _is_standard_stream(value: Value) -> bool:
    return isinstance(value, Existing) and is_noticed(value.value, "write")


def _is_in_place(name: str) -> bool:
    """Whether a name is that of an operator of torch that writes values, such as ``add_``."""
    return name.endswith("_") and not name.endswith("__") and name != "requires_grad_"


def behind_reference(reference: Existing) -> Values | None:
    """Return the object behind a weak reference, or None for any other value."""
    if not issubclass(reference.kind, weakref.ref):
        return None
    return existing(f"{reference.name}()", reference.value())
