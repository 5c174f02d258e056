"""What an expression may evaluate to. Each expression has a tuple of such possibilities, called `Values`."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, TypeAlias

SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})


class Other:
    """A value through which nothing older than the call can be written, such as a number or an activation."""


@dataclass(frozen=True)
class Literal:
    """A string or an integer in the source. An f-string is a regular expression, and has ``is_pattern``."""

    value: str | int
    is_pattern: bool = False


@dataclass(frozen=True)
class Existing:
    """An object that is older than the call, or a view of its memory.

    Args:
        name: An expression for the object, for messages.
        identity: The object's id, by which two values compare.
        is_of_library: Whether the object was found through a library's global variable, as settings and caches are.
        is_exported: Whether the value is a NumPy array over a tensor's memory, whose writes torch does not see.
    """

    name: str = field(compare=False)
    value: Any = field(compare=False)
    identity: int
    is_of_library: bool = False
    is_exported: bool = False

    @property
    def kind(self) -> type:
        """The object's class. ``isinstance`` would run the code of a proxy."""
        return type(self.value)

    def part(self, suffix: str, value: Any) -> Values:
        """Return an object that this one holds. ``suffix`` is such as ".weight" or "[...]"."""
        return existing(f"{self.name}{suffix}", value, is_of_library=self.is_of_library)

    def exported(self) -> Existing:
        """Return the NumPy array over this tensor's memory."""
        return replace(self, name=f"{self.name}.numpy()", is_exported=True)


@dataclass(frozen=True)
class Unseen:
    """An object that may be older than the call, but cannot be looked at now. Whatever it holds is unseen too.

    An example is an attribute that a library's object gets in a later epoch.
    """

    name: str


@dataclass(eq=False)
class Made:
    """A container or an object that the call makes. Writing to it is harmless, but it may hold older objects.

    Args:
        parts: The items and attributes by their keys. Those whose key is not known are under None.
        kind: The class, if the user has defined it.
        is_tuple: Whether the positions of the items are known.
    """

    parts: dict[Hashable, Values] = field(default_factory=dict)
    kind: type | None = None
    is_tuple: bool = False

    def get(self, key: Hashable = None) -> Values:
        """Return what may be stored under a key, or under any key if it is None."""
        if key is None:
            return union(self.parts.values())
        return union([self.parts.get(key, ()), self.parts.get(None, ())])

    def put(self, values: Values, key: Hashable = None) -> None:
        """Add to what may be stored under a key."""
        self.parts[key] = union([self.parts.get(key, ()), values])


@dataclass(frozen=True)
class Method:
    """A method with its object. ``function`` is None if the method is known by its name alone, as native ones are."""

    receiver: Value
    name: str
    function: Any = None


@dataclass(frozen=True)
class CallArguments:
    """The arguments of a call. ``rest`` holds those that were unpacked with stars, and so may fill any parameter."""

    positional: tuple[Values, ...] = ()
    keywords: tuple[tuple[str, Values], ...] = ()
    rest: Values = ()

    def at(self, index: int) -> Values:
        """Return the possibilities for a positional argument."""
        return self.positional[index] if index < len(self.positional) else self.rest

    def after(self, first: Values) -> CallArguments:
        """Return the arguments with another one in front, such as a method's object."""
        return replace(self, positional=(first, *self.positional))

    def without_first(self) -> CallArguments:
        """Return the arguments from the second on."""
        return replace(self, positional=self.positional[1:])

    def flattened(self) -> Values:
        """Return the possibilities for all arguments together."""
        return union([*self.positional, *(values for _, values in self.keywords), self.rest])


@dataclass(frozen=True)
class NestedFunction:
    """A function that ``caller`` defines. ``read`` reads its body for some arguments, and returns its result."""

    definition: Hashable
    caller: Hashable
    read: Callable[[CallArguments], Values] = field(compare=False)


Value: TypeAlias = Other | Literal | Existing | Unseen | Made | Method | NestedFunction
Values: TypeAlias = tuple[Value, ...]
OTHER: Values = (Other(),)
SLICE: Values = (Other(),)
"""An index that gives a view of an array."""


def existing(name: str, value: Any, *, is_of_library: bool = False) -> Values:
    """Return the possibilities for an object that exists now. A number or a string may be another one by the call."""
    if type(value) in weakref.ProxyTypes:
        try:
            value = value.__sizeof__.__self__  # a proxy shows its object in no other way
        except (ReferenceError, AttributeError):
            return (Unseen(name),)
    return OTHER if type(value) in SCALARS else (Existing(name, value, id(value), is_of_library),)


def union(groups: Iterable[Values]) -> Values:
    """Return the possibilities of all groups, each once and in their order."""
    return tuple(dict.fromkeys(chain.from_iterable(groups)))


def holding(items: Values) -> Values:
    """Return a new container with these items."""
    return (Made({None: items}),)


def tuple_of(*items: Values) -> Values:
    """Return a new tuple with these items."""
    return (Made(dict(enumerate(items)), is_tuple=True),)


def keys_in(values: Values) -> list[Hashable]:
    """Return the keys that an index may be. None stands for any key."""
    keys = [value.value for value in values if isinstance(value, Literal) and not value.is_pattern]
    return [*keys] if values and len(keys) == len(values) else [None]
