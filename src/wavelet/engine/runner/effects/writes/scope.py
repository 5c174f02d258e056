"""The variables of a function that is being read: its own, those of its closure, and its module's."""

from __future__ import annotations

import ast
import builtins
import importlib.machinery
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from types import FunctionType

from wavelet.engine.runner.effects.writes.objects import Objects
from wavelet.engine.runner.effects.writes.sources import names_of
from wavelet.engine.runner.effects.writes.values import OTHER, CallArguments, Literal, Made, Values, existing, union
from wavelet.engine.runner.effects.writes.writer import Author, WriteKind, Writer
from wavelet.safety.state.held import UNSET, contents_of
from wavelet.safety.state.user_code import is_library_file


@dataclass
class FunctionScope:
    """The variables of one call.

    Args:
        function: The function that exists already. A function that it defines shares its closure and its globals.
        defaults: The default values of the parameters.
        outer: The scope in which this function was defined, if that happens during the call.
    """

    function: FunctionType
    objects: Objects
    writer: Writer
    defaults: dict[str, Values]
    outer: FunctionScope | None = None
    variables: dict[str, Values] = field(init=False, default_factory=dict)
    _declared: dict[str, type] = field(init=False, default_factory=dict)
    _first_argument: Values = field(init=False, default=())

    @classmethod
    def of(cls, function: FunctionType, objects: Objects, writer: Writer) -> FunctionScope:
        """Return the scope for a call of a function that exists already."""
        code = function.__code__
        names = code.co_varnames[: code.co_argcount]
        defaults = dict(zip(reversed(names), reversed(function.__defaults__ or ()), strict=False))
        defaults |= function.__kwdefaults__ or {}
        values = {
            name: (Literal(value),) if type(value) is str else existing(name, value) for name, value in defaults.items()
        }
        return cls(function, objects, writer, values)

    def bind(self, parameters: ast.arguments, arguments: CallArguments) -> None:
        """Give the parameters their values."""
        names = [parameter.arg for parameter in (*parameters.posonlyargs, *parameters.args)]
        given = dict(zip(names, arguments.positional, strict=False)) | dict(arguments.keywords)
        for name in (*names, *(parameter.arg for parameter in parameters.kwonlyargs)):
            self.variables[name] = given.pop(name, ()) or union([arguments.rest, self.defaults.get(name, OTHER)])
        if parameters.vararg is not None:
            further = *enumerate(arguments.positional[len(names) :]), (None, arguments.rest)
            self.variables[parameters.vararg.arg] = (Made(dict(further), is_tuple=True),)
        if parameters.kwarg is not None:
            self.variables[parameters.kwarg.arg] = (Made(dict([*given.items(), (None, arguments.rest)])),)
        self._first_argument = self.variables[names[0]] if names else ()

    def first_argument(self) -> Values:
        """Return the object that ``super()`` refers to."""
        return self.outer.first_argument() if self.outer else self._first_argument

    def declare(self, statement: ast.Global | ast.Nonlocal) -> None:
        """Note that some names are not the function's own."""
        self._declared |= dict.fromkeys(statement.names, type(statement))

    def look_up(self, name: str) -> Values:
        """Return what a variable may hold."""
        if name in self.variables:
            return self.variables[name]
        if self.outer is not None:
            return self.outer.look_up(name)
        code = self.function.__code__
        if name in code.co_varnames or name in code.co_cellvars:  # it has no value yet
            return OTHER
        if name in code.co_freevars:
            value = contents_of((self.function.__closure__ or ())[code.co_freevars.index(name)])
            return OTHER if value is UNSET else existing(name, value)
        value = self.function.__globals__.get(name, vars(builtins).get(name))
        return existing(name, value, is_of_library=is_library_file(code.co_filename))

    def take_any_of(self, branches: Iterable[Callable[[], None]]) -> None:
        """Read each branch from the present variables, which may then hold what any of the branches leaves."""
        before, outcomes = self.variables, []
        for read_branch in branches:
            self.variables = dict(before)
            read_branch()
            outcomes.append(self.variables)
        names = dict.fromkeys(name for outcome in outcomes for name in outcome)
        self.variables = {name: union(outcome.get(name, ()) for outcome in outcomes) for name in names}

    def all_globals(self) -> Values:
        """Return the result of ``globals()``."""
        return existing("globals()", self.function.__globals__)

    def assign(self, name: str, values: Values, change: WriteKind) -> None:
        """Give a variable new values, and judge the write if the variable outlives the call."""
        declaration = self._declared.get(name)
        if declaration is None:
            self.variables[name] = values
            return
        scope = self
        while scope.outer is not None and (declaration is ast.Global or scope is self or name not in scope.variables):
            scope = scope.outer
        scope.variables[name] = union([scope.look_up(name), values])
        free_names = self.function.__code__.co_freevars
        if declaration is ast.Global:
            self.writer.global_variable(self.function.__globals__, name, change)
        elif name in free_names:
            self.writer.cell((self.function.__closure__ or ())[free_names.index(name)], name, change)

    def mangled(self, attribute: str) -> str:
        """Return the real name of an attribute, which is ``_Meter__total`` for ``self.__total``."""
        if not attribute.startswith("__") or attribute.endswith("__"):
            return attribute
        return next((name for name in names_of(self.function.__code__) if name.endswith(attribute)), attribute)

    def outline(self) -> dict[str, frozenset[object]]:
        """Return what the variables hold, with all new containers taken for one, since each pass makes more."""
        return {
            name: frozenset(value for value in values if not isinstance(value, Made))
            for name, values in self.variables.items()
        }

    def run_import(self, statement: ast.Import | ast.ImportFrom) -> None:
        """Bind the names of an import, without importing anything."""
        module_at = partial(imported, writer=self.writer)
        for alias in statement.names:
            if isinstance(statement, ast.Import):
                module = module_at(alias.name)
                top = alias.name.partition(".")[0]
                self.variables[alias.asname or top] = module if alias.asname else module_at(top)
                continue
            package = self.function.__globals__.get("__package__") or ""
            prefix = package.rsplit(".", statement.level - 1)[0] if statement.level else ""
            path = ".".join(filter(None, [prefix, statement.module]))
            module_at(f"{path}.{alias.name}")  # the name may be that of a module too
            self.variables[alias.asname or alias.name] = self.objects.attribute(module_at(path), alias.name)


def imported(path: str, writer: Writer) -> Values:
    """Return an imported module. One of the user's that is yet to be imported ends the search."""
    if path in sys.modules:
        return existing(path, sys.modules[path])
    if writer.site.author is Author.USER and _is_users_module(path):
        writer.refuse(f"may be the first to import {path!r}", "whose variables Wavelet could not restore")
    return OTHER


def _is_users_module(path: str) -> bool:
    """Whether an import would load a file of the user's. `importlib.util.find_spec` would import its packages."""
    package, _, _ = path.rpartition(".")
    if package and package not in sys.modules:
        return _is_users_module(package)
    folders = vars(sys.modules[package]).get("__path__", ()) if package else sys.path
    spec = importlib.machinery.PathFinder.find_spec(path, list(folders))
    if spec is None:
        return False
    return not is_library_file(spec.origin or next(iter(spec.submodule_search_locations or ()), ""))
