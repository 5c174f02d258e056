"""Where the user's code is, and which code counts as the user's.

1. Code outside the standard library and the installed packages does.
2. So do the Python modules that define the loss function and the classes of its owner, wherever they are installed.
   The owner is the object whose method the loss is, such as a trainer of TRL, and keeps state as a user's object does.
3. Those of torch, of the standard library and of Wavelet never do.
"""

from __future__ import annotations

import inspect
import os
import site
import sys
import sysconfig
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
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
"""How their names begin."""
_NEVER_USERS = frozenset({"torch", "wavelet", *sys.stdlib_module_names})


class UserCode(NamedTuple):
    """The user's own function that computes the loss.

    Args:
        function: or any other callable.
        owner: whose method it is or replaces, if anyone's.
        owner_name: by which messages know the owner.
        postponed: the owner's methods that run once after the batch, however often the function calls them.
    """

    function: Any
    owner: Any = None
    owner_name: str = "self"
    postponed: Collection[str] = ()

    @classmethod
    def behind(cls, loss: Any) -> UserCode:
        """Return it for the loss function of an engine."""
        return loss.locate() if type(loss) is WrappedLoss else cls.of(loss)

    @classmethod
    def of(cls, function: Any) -> UserCode:
        """Return it for a function, a method or a callable object."""
        inner = function.func if type(function) is partial else function
        if type(inner) is MethodType:
            return cls(function, inner.__self__)
        return cls(function, None if type(inner) is FunctionType else inner, "loss")


@dataclass(frozen=True)
class WrappedLoss:
    """The loss function that an integration gives to the engine, which says where the user's own is."""

    call: Callable[[nn.Module, Any], Any]
    locate: Callable[[], UserCode]

    def __call__(self, model: nn.Module, batch: Any) -> Any:
        """Compute the loss."""
        return self.call(model, batch)


class UsersModules:
    """Applies the rules above to one loss."""

    def __init__(self, code: UserCode) -> None:
        names = [base.__module__ for base in type(code.owner).__mro__]
        function = code.function.__func__ if type(code.function) is MethodType else code.function
        if type(function) is FunctionType:
            names.append(getattr(inspect.unwrap(function), "__module__", None) or "")
        self._installed = {name for name in names if name.partition(".")[0] not in _NEVER_USERS}

    def define(self, definition: type | ModuleType | FunctionType) -> bool:
        """Whether a class, a Python module or a function is the user's."""
        if isinstance(definition, FunctionType):  # a decorator copies ``__module__``, but not the globals
            is_in_library = definition.__code__.co_filename.startswith(_LIBRARY_FILES)
            return not is_in_library or definition.__globals__.get("__name__") in self._installed
        if isinstance(definition, type) and definition.__module__ in self._installed:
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
    return bool(file.startswith(_LIBRARY_FILES))
