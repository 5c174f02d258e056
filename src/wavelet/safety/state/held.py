"""Reads an object's attributes without running any of its code, such as a property or ``__getattr__``."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from functools import partial
from types import BuiltinMethodType, CellType, MemberDescriptorType, MethodType
from typing import Any

UNSET: Any = object()
"""Stands for a variable or an attribute that has no value."""


def contents_of(cell: CellType) -> Any:
    """Return the value of a closure's variable, or `UNSET`."""
    try:
        return cell.cell_contents
    except ValueError:
        return UNSET


def dict_of(owner: Any) -> Any:
    """Return an object's ``__dict__`` without running the user's ``__getattribute__``."""
    kind = type(owner)
    if issubclass(kind, type):
        return type.__getattribute__(owner, "__dict__")
    base = threading.local if issubclass(kind, threading.local) else object
    return base.__getattribute__(owner, "__dict__")


def own_attributes(owner: Any) -> Mapping[str, Any]:
    """Return an object's instance attributes, including slots. The result may be its live ``__dict__``."""
    is_class = issubclass(type(owner), type)
    try:
        held: Mapping[str, Any] = dict_of(owner)
    except AttributeError:
        held = {}
    if is_class or not hasattr(type(owner), "__slots__"):
        return held
    in_slots = {}
    for kind in type(owner).__mro__:
        for name, slot in vars(kind).items() if vars(kind).get("__slots__") else ():
            if type(slot) is MemberDescriptorType and (value := _value_in(slot, owner)) is not UNSET:
                in_slots[name] = value
    return {**in_slots, **held}


def _value_in(slot: MemberDescriptorType, owner: Any) -> Any:
    try:
        return slot.__get__(owner)
    except AttributeError:
        return UNSET


def parts_of_callable(value: Any) -> tuple[Any, ...]:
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
