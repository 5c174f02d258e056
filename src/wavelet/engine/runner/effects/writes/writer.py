"""Judges each write that the code spells out: it is harmless, it is undone, or the step must be called once.

All writes of the user's code count. A library also keeps caches and settings, which a second call sets to the same
values. So a library's plain assignment counts only if the user's code has called that very method of that object.
Otherwise only a write that *accumulates* counts, such as ``calls += 1`` or ``rows.append(row)``.
"""

from __future__ import annotations

from enum import Enum, auto
from types import CellType
from typing import Any, NamedTuple, NoReturn

import numpy
from torch import Tensor

from wavelet.engine.runner.effects.writes.restored import Restored
from wavelet.engine.runner.effects.writes.tables import is_table
from wavelet.engine.runner.effects.writes.values import Existing, Unseen, Value


class WriteKind(Enum):
    """What a write does if it is repeated."""

    ASSIGNS = auto()
    ACCUMULATES = auto()
    APPENDS = auto()
    """It accumulates, but only at the end of a sequence, which can be undone at any length."""


class Author(Enum):
    """Whose code is being read."""

    USER = auto()
    CALLED_LIBRARY = auto()
    """A library's function that the user's code calls."""
    LIBRARY = auto()
    """Any further function of a library, and all code of the training frameworks."""
    LOOKUP = auto()
    """A library's property or ``__getitem__``, and all that it calls. Its writes only fill caches."""


class Site(NamedTuple):
    """Where the search is.

    Args:
        file: The name of the file with the last function of the user's on the way.
        line: The last line of the user's code on the way, such as "train.py:52".
        library_calls_left: How many further functions of libraries may be entered, one inside the other.
    """

    author: Author
    file: str
    line: str
    library_calls_left: int


class CannotRestore(Exception):
    """Ends the search. Its message says what the step may do, as in "may change 'counts' (train.py:52)"."""


class Writer:
    """Raises `CannotRestore` for a write that counts and would not be undone."""

    def __init__(self, restored: Restored, site: Site) -> None:
        self._restored = restored
        self.site = site

    def move_to(self, site: Site) -> None:
        """Note where the search goes on."""
        self.site = site

    def contents(self, target: Value, change: WriteKind) -> None:
        """Judge a write to the items of a container, the values of an array, or the state of a native object."""
        if isinstance(target, Existing):
            is_read_only = issubclass(target.kind, numpy.ndarray) and not target.value.flags.writeable
            is_restored = self._restored.has_end if change is WriteKind.APPENDS else self._restored.has_contents
            if is_read_only or (is_restored(target.value) and not target.is_exported):
                return
        self._judge(target, "", change)

    def attribute(self, owner: Value, name: str, change: WriteKind) -> None:
        """Judge the assignment or the deletion of an attribute."""
        if isinstance(owner, Existing):
            keeps_attributes_as_contents = issubclass(owner.kind, (dict, Tensor))
            if keeps_attributes_as_contents and self._restored.has_contents(owner.value):
                return
            if self._restored.has_attribute(owner.value, name):
                return
        self._judge(owner, f".{name}", change)

    def global_variable(self, variables: dict[str, Any], name: str, change: WriteKind) -> None:
        """Judge the assignment of a global variable."""
        if not self._restored.has_global(variables, name) and self._counts(change, is_of_library=self._is_in_library):
            self._refuse_change(name)

    def cell(self, cell: CellType, name: str, change: WriteKind) -> None:
        """Judge the assignment of a closure's variable."""
        if not self._restored.has_cell(cell) and self._counts(change, is_of_library=False):
            self._refuse_change(name)

    def refuse(self, action: str, why: str) -> NoReturn:
        """End the search, with a message that has the line of the user's code between its two parts."""
        place = f" ({self.site.line})" if self.site.line else ""
        raise CannotRestore(f"{action}{place}, {why}")

    @property
    def _is_in_library(self) -> bool:
        return self.site.author is not Author.USER

    def _judge(self, target: Value, suffix: str, change: WriteKind) -> None:
        if is_table(target):  # ``table.loc[len(table)] = row`` looks like a plain assignment
            change = WriteKind.ACCUMULATES
        if isinstance(target, Existing) and self._counts(change, is_of_library=target.is_of_library):
            self._refuse_change(f"{target.name}{suffix}")
        # A library has many attributes that stay None, with code for the case that they do not.
        if isinstance(target, Unseen) and not self._is_in_library:
            self._refuse_change(f"{target.name}{suffix}")

    def _counts(self, change: WriteKind, *, is_of_library: bool) -> bool:
        if self.site.author is Author.LOOKUP:
            return False
        return change is not WriteKind.ASSIGNS or not (is_of_library or self.site.author is Author.LIBRARY)

    def _refuse_change(self, name: str) -> NoReturn:
        self.refuse(f"may change {name!r}", "which Wavelet could not restore after an extra call")
