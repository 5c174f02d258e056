"""The operators and assignments of Python for `Values`. A class's special method is read if it has one."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable

from wavelet.engine.runner.effects.writes.natives import Natives
from wavelet.engine.runner.effects.writes.objects import ARRAYS, BUILTIN_CONTAINERS, Objects, Reader
from wavelet.engine.runner.effects.writes.tables import is_table
from wavelet.engine.runner.effects.writes.values import (
    OTHER,
    CallArguments,
    Existing,
    Literal,
    Made,
    Value,
    Values,
    holding,
    union,
)
from wavelet.engine.runner.effects.writes.writer import Author, WriteKind, Writer
from wavelet.safety.state.reach import CONTAINERS, FLAT_ARRAYS
from wavelet.safety.state.user_code import is_library_file


class Operations:
    """All that a `Frame` does with values.

    Attributes:
        call: Returns the result of calling some values with some arguments.
        iterate: Returns the items of a loop over some values.
    """

    def __init__(self, objects: Objects, natives: Natives, writer: Writer, reader: Reader) -> None:
        self._natives = natives
        self._writer = writer
        self._reader = reader
        self.objects = objects
        self.call = reader.call
        self.iterate = natives.iterate

    def note_line(self, number: int) -> None:
        """Note the line that is being read, for the message."""
        site = self._writer.site
        if site.author is Author.USER:
            self._writer.move_to(site._replace(line=f"{site.file}:{number}"))

    def later(self, code: Hashable, body: Callable[[CallArguments], Values]) -> Callable[[CallArguments], Values]:
        """Return a function that reads the body of a nested function as code of the present author."""
        site = self._writer.site
        return lambda arguments: self._reader.read_at(site, code, arguments, body)

    def combine(self, operator: str, left: Values, right: Values) -> Values:
        """Return the result of a binary operator, given by a name such as "add"."""
        results = [self._call_special(operand, f"__{operator}__", right) or OTHER for operand in left]
        if containers := tuple(filter(_is_container, (*left, *right))):
            results.append(holding(self.objects.contents(containers)))
        return union(results)

    def augment(self, operator: str, targets: Values, operand: Values) -> Values:
        """Return the new value of a variable after ``+=`` or the like, and judge any write in place."""
        results = []
        for target in targets:
            result = self._call_special(target, f"__i{operator}__", operand)
            result = result or self._call_special(target, f"__{operator}__", operand)
            if result is None and _changes_in_place(target):
                is_sequence = isinstance(target, Existing) and issubclass(target.kind, (list, deque))
                change = WriteKind.APPENDS if is_sequence and operator == "add" else WriteKind.ACCUMULATES
                added = self.objects.contents(tuple(filter(_is_container, operand)))
                self._natives.assign_item(target, OTHER, added, change)
                result = (target,)
            results.append(result or OTHER)
        return union(results)

    def assign_attribute(self, owners: Values, name: str, values: Values, change: WriteKind) -> None:
        """Judge ``owner.name = value``."""
        for owner in owners:
            setter = self.objects.setter_of(owner, name)
            intercepting = self.objects.special_method(owner, "__setattr__")
            if setter is not None:
                self._reader.read(setter, CallArguments(((owner,), values)))
            elif intercepting is not None and not is_library_file(intercepting.__code__.co_filename):
                self._reader.read(intercepting, CallArguments(((owner,), (Literal(name),), values)))
            else:
                self._natives.assign_attribute(owner, name, values, change)

    def assign_item(self, containers: Values, index: Values, values: Values, change: WriteKind) -> None:
        """Judge ``container[index] = value``."""
        for container in containers:
            if self._call_special(container, "__setitem__", index, values) is None:
                self._natives.assign_item(container, index, values, change)

    def enter(self, managers: Values) -> Values:
        """Return what ``with`` binds. A generator under ``contextmanager`` stands for what it yields."""
        results = []
        for manager in managers:
            entered = self._call_special(manager, "__enter__")
            self._call_special(manager, "__exit__")
            results.append(entered or (manager.get() if isinstance(manager, Made) else (manager,)))
        return union(results) or OTHER

    def _call_special(self, owner: Value, name: str, *arguments: Values) -> Values | None:
        """Return the result of a special method, or None if the object has none whose code is read."""
        method = self.objects.special_method(owner, name)
        return None if method is None else self._reader.read(method, CallArguments(((owner,), *arguments)))


def _is_container(value: Value) -> bool:
    return isinstance(value, Made) or (isinstance(value, Existing) and issubclass(value.kind, BUILTIN_CONTAINERS))


def _changes_in_place(value: Value) -> bool:
    mutable = (*CONTAINERS, *FLAT_ARRAYS, *ARRAYS)
    is_mutable = isinstance(value, Existing) and issubclass(value.kind, mutable)
    return is_mutable or isinstance(value, Made) or is_table(value)
