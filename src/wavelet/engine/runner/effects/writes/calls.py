"""Follows a call into the function that it runs, and decides how far the code of libraries is read."""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Hashable
from functools import partial
from itertools import filterfalse
from pathlib import Path
from types import BuiltinMethodType, FunctionType, MethodDescriptorType, MethodType, WrapperDescriptorType
from typing import Any

import torch
from torch import nn

from wavelet.engine.runner.effects.noticing import is_noticed
from wavelet.engine.runner.effects.outlets import is_outlet
from wavelet.engine.runner.effects.writes.frame import Frame
from wavelet.engine.runner.effects.writes.natives import KNOWN_BY_CLASS, Natives, behind_reference, may_write_by_name
from wavelet.engine.runner.effects.writes.objects import Objects, as_method
from wavelet.engine.runner.effects.writes.operations import Operations
from wavelet.engine.runner.effects.writes.restored import Restored
from wavelet.engine.runner.effects.writes.scope import FunctionScope
from wavelet.engine.runner.effects.writes.sources import definitions_of
from wavelet.engine.runner.effects.writes.tables import has_method, is_table
from wavelet.engine.runner.effects.writes.values import (
    OTHER,
    CallArguments,
    Existing,
    Made,
    Method,
    NestedFunction,
    Unseen,
    Value,
    Values,
    existing,
    union,
)
from wavelet.engine.runner.effects.writes.without_source import read_without_source
from wavelet.engine.runner.effects.writes.writer import Author, Site, Writer
from wavelet.safety.state.held import own_attributes
from wavelet.safety.state.user_code import UserCode, UsersModules, is_library_file

_FRAMEWORKS = frozenset(
    {
        *("accelerate", "lightning", "lightning_fabric", "numpy", "peft", "pytorch_lightning"),
        *("sentence_transformers", "torch", "torchmetrics", "transformers", "trl"),
    }
)
"""Their plain assignments set modes and caches. A trainer's own step is read, but not what it calls in libraries."""
_NEVER_READ = frozenset({"logging", "pathlib", "random", "wavelet"})
"""The effects of these are stopped as they happen, or are restored in another way."""
_READ_ONLY_IN_METHODS = frozenset({"numpy", "torch", *sys.stdlib_module_names})
"""`Natives` knows what the plain functions of these packages write."""
_LIBRARY_DEPTH = 3
"""So many functions of libraries are entered, one inside the other, and as many properties beyond them."""
_MAX_RECURSION = 8
"""Like a loop, a recursion follows a linked list further than `Reach` does."""
_MAX_READS = 20_000
"""Reading so many functions takes some seconds. A trainer of TRL needs fewer than twenty."""


class Calls:
    """Reads calls. It holds the other parts of one search, which call back for properties and special methods."""

    def __init__(self, code: UserCode, users: UsersModules, restored: Restored) -> None:
        self._code = code
        self._users = users
        self._writer = Writer(restored, Site(Author.USER, "", "", _LIBRARY_DEPTH))
        self.objects = Objects(restored, self)
        self._natives = Natives(self.objects, self._writer, self)
        self._operations = Operations(self.objects, self._natives, self._writer, self)
        self._results: dict[Hashable, Values] = {}
        self._running: list[tuple[Hashable, frozenset[Value]]] = []

    def call(self, callees: Values, arguments: CallArguments) -> Values:
        """Return what a call may return. A method is read once for all objects that have it."""
        receivers: dict[FunctionType, list[Value]] = {}
        results = []
        for callee in callees:
            method = as_method(callee) if isinstance(callee, Existing) else callee
            if not isinstance(method, Method):
                results.append(self._call_object(callee, arguments))
            elif isinstance(method.receiver, Existing) and is_noticed(method.receiver.value, method.name):
                results.append(OTHER)  # the batches before its first call can keep their gain
            elif (function := self._code_of(method)) is not None:
                receivers.setdefault(function, []).append(method.receiver)
            else:
                results.append(self._call_by_name(method, arguments))
        for function, owners in receivers.items():
            results.append(self.read(function, arguments.after(tuple(owners))))
        return union(results) or OTHER

    def can_read(self, function: Any) -> bool:
        """Whether a function is Python code that is read, and not only known by its name."""
        if type(function) is not FunctionType:
            return False
        function = _without_library_decorators(function)
        package = _package_of(function)
        is_method = "." in function.__qualname__
        return package not in _NEVER_READ and (is_method or package not in _READ_ONLY_IN_METHODS)

    def read(self, function: FunctionType, arguments: CallArguments, *, is_lookup: bool = False) -> Values:
        """Return what a function may return. ``is_lookup`` says that it stands for an attribute or an item."""
        function = _without_library_decorators(function)
        site = self._site_in(function, is_lookup=is_lookup)
        if site is None:
            return self._call_functions_among(arguments)
        key = function, arguments, site.author, site.library_calls_left
        if key not in self._results:
            if len(self._results) >= _MAX_READS:
                self._writer.refuse("calls more code than can be searched", "so Wavelet cannot tell what it changes")
            self._results[key] = OTHER
            self._results[key] = self.read_at(site, function, arguments, partial(self._read_body, function))
        return self._results[key]

    def read_at(
        self, site: Site, code: Hashable, arguments: CallArguments, body: Callable[[CallArguments], Values]
    ) -> Values:
        """Read a function's body, unless that is being read already for the same objects."""
        entry = code, frozenset(value for value in arguments.flattened() if isinstance(value, Existing))
        if entry in self._running or sum(running is code for running, _ in self._running) >= _MAX_RECURSION:
            return OTHER
        outer = self._writer.site
        self._writer.move_to(site)
        self._running.append(entry)
        result = body(arguments)
        self._running.pop()
        self._writer.move_to(outer)
        return result

    def _read_body(self, function: FunctionType, arguments: CallArguments) -> Values:
        scope = partial(FunctionScope.of, function, self.objects, self._writer)
        if definitions := definitions_of(function):
            return union(Frame(definition, scope(), self._operations).read(arguments) for definition in definitions)
        if self._writer.site.author is Author.USER:
            return read_without_source(scope(), arguments, self)
        return OTHER

    def _site_in(self, function: FunctionType, *, is_lookup: bool) -> Site | None:
        """Return the site at the start of a function, or None if that lies too deep in libraries."""
        site = self._writer.site
        is_framework = _package_of(function) in _FRAMEWORKS
        is_users = self._users.define(function)
        if is_users and not is_framework:
            return Site(Author.USER, Path(function.__code__.co_filename).name, site.line, _LIBRARY_DEPTH)
        calls_left = min(0, site.library_calls_left) if is_users else site.library_calls_left - 1
        if not is_users and calls_left < (-_LIBRARY_DEPTH if is_lookup else 0):
            return None
        if is_lookup or site.author is Author.LOOKUP:
            author = Author.LOOKUP
        elif site.author is Author.USER and not is_framework:
            author = Author.CALLED_LIBRARY
        else:
            author = Author.LIBRARY
        return site._replace(author=author, library_calls_left=calls_left)

    def _code_of(self, method: Method) -> FunctionType | None:
        """Return the function that is read for a method, or None if the method is known by its name."""
        receiver = method.receiver
        function: FunctionType | None = method.function
        if isinstance(receiver, Existing) and is_outlet(receiver.value) and self._writer.site.author is Author.USER:
            self._writer.refuse(f"may use {receiver.name!r}", "whose effects Wavelet could not undo")
        if function is None or not self.can_read(function) or self._is_postponed(method):
            return None
        if self._users.define(_without_library_decorators(function)):
            return function
        is_librarys_object = isinstance(receiver, Existing) and not issubclass(receiver.kind, (type, *KNOWN_BY_CLASS))
        return function if is_librarys_object else None

    def _is_postponed(self, method: Method) -> bool:
        is_owners = isinstance(method.receiver, Existing) and method.receiver.value is self._code.owner
        return is_owners and method.name in self._code.postponed

    def _call_by_name(self, method: Method, arguments: CallArguments) -> Values:
        receiver = method.receiver
        if isinstance(receiver, Existing) and _is_autograd_function(receiver.value) and method.name == "apply":
            stages = (self.objects.attribute((receiver,), name) for name in ("forward", "setup_context", "backward"))
            anything = CallArguments(((Made(),),), rest=arguments.flattened())
            self.call(union(stages), anything)
            return OTHER
        if isinstance(receiver, Existing) and issubclass(receiver.kind, nn.Module) and method.name == "__call__":
            return self._call_object(receiver, arguments)
        self._call_functions_among(arguments)
        return self._natives.method(method, arguments)

    def _call_object(self, callee: Value, arguments: CallArguments) -> Values:
        if isinstance(callee, NestedFunction):
            return callee.read(arguments)
        if isinstance(callee, Existing) and issubclass(callee.kind, type):
            return self._instantiate(callee.value, arguments)
        if method := self.objects.special_method(callee, "__call__"):
            return self.call((Method(callee, "__call__", method),), arguments)
        if not isinstance(callee, Existing):
            return self._call_functions_among(arguments)
        if issubclass(callee.kind, nn.Module):
            # After a ``setattr`` with a computed name, a module's ``forward`` may be any module, even the same one.
            call_forward = partial(self.call, self.objects.attribute((callee,), "forward"))
            return self.read_at(self._writer.site, callee, arguments, call_forward)
        if callee.kind is partial:
            return self._call_partial(callee, arguments)
        if callee.kind in (MethodDescriptorType, WrapperDescriptorType):  # as in ``list.append(rows, row)``
            methods = tuple(Method(owner, callee.value.__name__) for owner in arguments.at(0))
            return union(self._natives.method(method, arguments.without_first()) for method in methods)
        if callee.kind in (operator.itemgetter, operator.attrgetter):
            return self._natives.getter(callee.kind.__name__, arguments)
        if (referent := behind_reference(callee)) is not None:
            return referent
        if self.can_read(callee.value):
            return self.read(callee.value, arguments)
        wrapped = own_attributes(callee.value).get("__wrapped__")
        if type(wrapped) is FunctionType and self._users.define(wrapped):  # a cache may return an earlier result
            return union([self.read(wrapped, arguments), (Unseen(f"{callee.name}()"),)])
        self._call_functions_among(arguments)
        return self._natives.function(_name_of(callee.value), arguments)

    def _call_partial(self, callee: Existing, arguments: CallArguments) -> Values:
        bound = callee.value
        positional = tuple(callee.part(".args[...]", argument) for argument in bound.args)
        keywords = tuple((name, existing(name, value)) for name, value in bound.keywords.items())
        joined = CallArguments(positional + arguments.positional, keywords + arguments.keywords, arguments.rest)
        return self.call(callee.part(".func", bound.func), joined)

    def _instantiate(self, kind: type, arguments: CallArguments) -> Values:
        keywords: dict[Hashable, Values] = dict(arguments.keywords)
        if not self._users.define(kind):
            self._call_functions_among(arguments)
            result = self._natives.function(kind.__name__, arguments)
            return (Made(keywords),) if result == OTHER else result
        made = Made(kind=kind)
        initializer = self.objects.special_method(made, "__init__")
        if initializer is not None and definitions_of(initializer):
            self.read(initializer, arguments.after((made,)))
            return (made,)
        # It is a data class or a named tuple, whose fields are its arguments.
        made.parts.update({**keywords, None: union([*arguments.positional, arguments.rest])})
        if finisher := self.objects.special_method(made, "__post_init__"):
            self.read(finisher, CallArguments(((made,),)))
        return (made,)

    def _call_functions_among(self, arguments: CallArguments) -> Values:
        """Code that is not read, such as ``map`` or ``checkpoint``, may call a function with its other arguments."""
        values = arguments.flattened()
        functions = tuple(filter(self._is_function, values))
        if functions and self._writer.site.author is not Author.LOOKUP:  # a property may inspect a hook's signature
            candidates = union([values, self.objects.contents(values)])
            self.call(functions, CallArguments(rest=tuple(filterfalse(self._is_function, candidates))))
        return OTHER

    def _is_function(self, value: Value) -> bool:
        """Whether an argument may be called. Layers are read anyway, and a class is mostly passed to ``isinstance``."""
        if isinstance(value, Method):  # any attribute of a table or of an unseen object is taken for a method too
            if isinstance(value.receiver, Existing) and is_table(value.receiver):
                return has_method(value.receiver, value.name) or may_write_by_name(value.name)
            return isinstance(value.receiver, (Existing, Made))
        kind = value.kind if isinstance(value, Existing) else object
        if isinstance(value, NestedFunction) or kind in (FunctionType, MethodType, BuiltinMethodType, partial):
            return True
        method = self.objects.special_method(value, "__call__")
        return method is not None and not _package_of(method) and not issubclass(kind, (type, nn.Module))


def _is_autograd_function(value: Any) -> bool:
    return issubclass(type(value), type) and issubclass(value, torch.autograd.Function)


def _package_of(function: FunctionType) -> str:
    """Return the library that defines a function, or an empty string for the user's own file of any name."""
    is_installed = is_library_file(function.__code__.co_filename)
    return str(function.__globals__.get("__name__")).partition(".")[0] if is_installed else ""


def _without_library_decorators(function: FunctionType) -> FunctionType:
    """Return the function under decorators such as ``torch.no_grad`` and ``contextmanager``."""
    while type(wrapped := vars(function).get("__wrapped__")) is FunctionType and _package_of(function):
        function = wrapped
    return function


def _name_of(function: Any) -> str:
    """Return the name of a function whose code is not read, or an empty string for anything else."""
    is_native = type(function).__module__.partition(".")[0] in ("builtins", "numpy", "torch")
    return str(getattr(function, "__name__", "")) if is_native else ""
