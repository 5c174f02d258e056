"""Tells the user's code from library code, and reads from bytecode which globals and attributes it names.

1. Code outside the standard library and the installed packages is the user's.
2. So are the Python modules that define the loss function and the classes of its owner, wherever they are installed.
   The owner is the object whose method the loss is, such as a trainer of TRL. Its attributes are treated as the user's
   state, even if its class comes from a library.
3. The modules of torch, the standard library and Wavelet are never the user's.
"""

from __future__ import annotations

import csv
import dis
import inspect
import os
import site
import sys
import sysconfig
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import torch
from torch import nn

_LIBRARY_FOLDERS = (
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
    *site.getsitepackages(),
    site.getusersitepackages(),
    Path(torch.__file__).parent,
    Path(__file__).parents[2],
)
_LIBRARY_FILES = ("<frozen ", *(f"{folder}{os.sep}" for folder in _LIBRARY_FOLDERS))
"""The path prefixes of library files."""
_NEVER_USERS = frozenset({"torch", "wavelet", *sys.stdlib_module_names})
_MAX_REMEMBERED_FUNCTIONS = 4096
"""The size of the caches here. It exceeds what a loss needs, but is finite, as a program may keep generating code."""
_SKIPPED_OPCODES = frozenset({"COPY", "DUP_TOP", "EXTENDED_ARG"})
"""The bytecode instructions that may stand between an object and its attribute, as in an augmented assignment."""


class UserCode(NamedTuple):
    """The user's own function that computes the loss.

    Args:
        function: The loss function, which may be any callable.
        owner: The object that the function is a method of, or None. The function may also replace such a method.
        owner_name: The name of the owner in messages.
        postponed: The owner's methods that run once after the batch, however often the function calls them.
    """

    function: Any
    owner: Any = None
    owner_name: str = "self"
    postponed: Collection[str] = ()

    @classmethod
    def behind(cls, loss: Any) -> UserCode:
        """Return the user's code behind an engine's loss function, which an integration may have wrapped."""
        return loss.locate() if issubclass(type(loss), WrappedLoss) else cls.of(loss)

    @classmethod
    def of(cls, function: Any) -> UserCode:
        """Describe a function, a method or a callable object."""
        inner = function.func if type(function) is partial else function
        if type(inner) is MethodType:
            return cls(function, inner.__self__)
        return cls(function, None if type(inner) is FunctionType else inner, "loss")


@dataclass(frozen=True)
class WrappedLoss:
    """The loss function that an integration gives to the engine. ``locate()`` returns the user's code that it wraps."""

    call: Callable[[nn.Module, Any], Any]
    locate: Callable[[], UserCode]

    def __call__(self, model: nn.Module, batch: Any) -> Any:
        return self.call(model, batch)


class UsersModules:
    """Tells which definitions are the user's, for one loss function, by the rules at the top of this file."""

    def __init__(self, code: UserCode) -> None:
        names = [base.__module__ for base in type(code.owner).__mro__]
        function = code.function.__func__ if type(code.function) is MethodType else code.function
        if type(function) is FunctionType:
            names.append(getattr(inspect.unwrap(function), "__module__", None) or "")
        # By rule 2, these modules are the user's even if they belong to an installed package.
        self._loss_modules = {name for name in names if name.partition(".")[0] not in _NEVER_USERS}

    def define(self, definition: type | ModuleType | FunctionType) -> bool:
        """Whether a class, a Python module or a function is the user's."""
        if isinstance(definition, FunctionType):  # a decorator copies ``__module__``, but not the globals
            is_in_library = is_library_file(definition.__code__.co_filename)
            return not is_in_library or definition.__globals__.get("__name__") in self._loss_modules
        if isinstance(definition, type) and definition.__module__ in self._loss_modules:
            return True
        return not is_installed(definition)


def is_installed(definition: type | ModuleType) -> bool:
    """Whether a class or a Python module is defined in the standard library or an installed package."""
    module = definition if isinstance(definition, ModuleType) else sys.modules.get(definition.__module__)
    if module is None:  # a job file or a plugin, which was loaded by its path
        return False
    file = vars(module).get("__file__")
    if file is None:  # it is built in, or is a notebook
        return module.__name__ != "__main__"
    return is_library_file(file)


def is_library_file(path: str) -> bool:
    """Whether a source file belongs to the standard library or an installed package."""
    return path.startswith(_LIBRARY_FILES) or _is_installed_elsewhere(path)


@lru_cache(maxsize=_MAX_REMEMBERED_FUNCTIONS)
def _is_installed_elsewhere(path: str) -> bool:
    """Whether an installer has put a file into another folder, as ``pip --target`` does, maybe beside the user's."""
    file = Path(path)
    return any(file.relative_to(folder).as_posix() in _installed_files(folder) for folder in file.parents)


@cache
def _installed_files(folder: Path) -> set[str]:
    files: set[str] = set()
    with suppress(OSError, ValueError, csv.Error):  # a file that is not known to be installed is the user's
        for record in folder.glob("*.dist-info/RECORD"):
            files.update(row[0] for row in csv.reader(record.read_text("utf-8").splitlines()) if row)
    return files


@dataclass
class AttributeNames:
    """A set of attribute names.

    ``affixes`` are the prefixes and suffixes of computed names, as in ``getattr(self, f"{stage}_meter")``.
    """

    whole: set[str] = field(default_factory=set)
    affixes: set[str] = field(default_factory=set)

    def __len__(self) -> int:
        return len(self.whole) + len(self.affixes)

    def among(self, names: Collection[str]) -> set[str]:
        """Return the ``names`` that match a whole name or an affix."""
        found = self.whole.intersection(names)
        if self.affixes:
            prefixes = tuple(affix for affix in self.affixes if affix.endswith("_"))
            suffixes = tuple(affix for affix in self.affixes if affix.startswith("_"))
            found.update(name for name in map(str, names) if name.startswith(prefixes) or name.endswith(suffixes))
        return found

    def add_texts(self, texts: Collection[str]) -> None:
        """Add the string constants of a function that computes attribute names."""
        self.whole.update(texts)
        # A constant that begins or ends with an underscore, and has other characters too, may be part of a name.
        self.affixes.update(text for text in texts if text.strip("_") not in (text, ""))

    def update(self, other: AttributeNames) -> None:
        """Add the names and affixes of ``other``."""
        self.whole |= other.whole
        self.affixes |= other.affixes


class AllAttributeNames(AttributeNames):
    """Every name that an object has or will get."""

    def among(self, names: Collection[str]) -> set[str]:
        """Return all names that are strings, since a ``__dict__`` can be given any key."""
        return {name for name in names if isinstance(name, str)}


@dataclass
class CodeNames:
    """The names that some code uses. Python's own names, such as ``__class__``, are left out.

    Args:
        globals, attributes: All global variables and attributes that the code names.
        imports: The names of the Python modules that the code imports, without any leading dots.
        assigned: The attributes that the code assigns or deletes.
        pairs: A pair ``(a, b)`` for each expression ``a.b``, where ``a`` is a variable or an attribute.
    """

    globals: set[str] = field(default_factory=set)
    attributes: AttributeNames = field(default_factory=AttributeNames)
    imports: set[str] = field(default_factory=set)
    assigned: AttributeNames = field(default_factory=AttributeNames)
    pairs: set[tuple[str, str]] = field(default_factory=set)

    def update(self, other: CodeNames) -> None:
        """Add what other code names."""
        self.globals |= other.globals
        self.attributes.update(other.attributes)
        self.assigned.update(other.assigned)
        self.imports |= other.imports
        self.pairs |= other.pairs


@lru_cache(maxsize=_MAX_REMEMBERED_FUNCTIONS)
def names_in(code: CodeType) -> CodeNames:
    """Return the names in a function and its nested functions. The result is shared, and must not be changed.

    For example, ``self.args.weight *= decay`` names the global ``decay`` and the attributes ``args`` and ``weight``. It
    assigns ``weight``, and its ``pairs`` include ``("self", "args")`` and ``("args", "weight")``.
    """
    names = CodeNames()
    previous = ""
    for instruction in dis.get_instructions(code):
        if instruction.opname in _SKIPPED_OPCODES:
            continue
        name = _name_in(instruction)
        if instruction.opname == "IMPORT_NAME":
            names.imports.add(instruction.argval)
        elif name and instruction.opname.endswith("_GLOBAL"):
            names.globals.add(name)
        elif name and instruction.opcode in dis.hasname:
            names.attributes.whole.add(name)
            names.pairs.add((previous, name))
            if instruction.opname in ("STORE_ATTR", "DELETE_ATTR"):
                names.assigned.whole.add(name)
        previous = name

    texts = [text for text in code.co_consts if isinstance(text, str) and text.isidentifier()]
    texts = [text for text in texts if not text.startswith("__")]
    if "getattr" in names.globals:
        names.attributes.add_texts(texts)
    if "setattr" in names.globals:
        names.assigned.add_texts(texts)

    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names.update(names_in(constant))
    return names


def _name_in(instruction: dis.Instruction) -> str:
    """Return the variable or the attribute that an instruction uses, or an empty string."""
    if not any(instruction.opcode in opcodes for opcodes in (dis.hasname, dis.haslocal, dis.hasfree)):
        return ""
    argument = instruction.argval
    name: str = argument[-1] if isinstance(argument, tuple) else argument  # Python 3.13 loads two variables at once
    return "" if name.startswith("__") else name
