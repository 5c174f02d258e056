"""Converts verdicts and other records to and from the plain values in the engine's state dict.

A dataclass derives from `StoredRecord`, and gives each saved field a `Key`. So renaming a field keeps the format:

    @dataclass
    class Visits(StoredRecord):
        num_batches: Annotated[int, Key("seen")] = 0
        layers: Annotated[set[str], Key("layers", NAMES, is_optional=True)] = field(default_factory=set)
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any, NamedTuple, TypeVar, get_type_hints

from wavelet.decisions.refusal import refusal_from_state, refusal_to_state

_Record = TypeVar("_Record", bound="StoredRecord")


class Conversion(NamedTuple):
    """The functions from a value to plain values, and back. Neither is called for None."""

    save: Callable[[Any], Any]
    load: Callable[[Any], Any]


PLAIN = Conversion(deepcopy, deepcopy)
LIST = Conversion(list, list)
NAMES = Conversion(sorted, set)
REFUSAL = Conversion(refusal_to_state, refusal_from_state)


class Key(NamedTuple):
    """The name and the form in which a field is saved. Set ``is_optional`` if earlier releases did not save it."""

    name: str
    conversion: Conversion = PLAIN
    is_optional: bool = False


class StoredRecord:
    """The base of dataclasses that save their fields with a `Key` in a state dict.

    A field whose type is another `StoredRecord` needs no `Key`. Its entries are merged into the same flat dict.
    """

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        state = {}
        for name, key in _stored_fields(type(self)).items():
            value = getattr(self, name)
            if isinstance(key, Key):
                state[key.name] = None if value is None else key.conversion.save(value)
            else:
                state.update(value.state_dict())
        return state

    @classmethod
    def from_state(cls: type[_Record], state: Mapping[str, Any]) -> _Record:
        """Restore what `state_dict` returned."""
        values: dict[str, Any] = {}
        for name, key in _stored_fields(cls).items():
            if not isinstance(key, Key):
                values[name] = key.from_state(state)
            elif key.name in state or not key.is_optional:
                saved = state[key.name]
                values[name] = None if saved is None else key.conversion.load(saved)
        return cls(**values)


class ByKind(dict[str, _Record]):
    """One record for each kind of batch. Indexing with a new kind makes its record."""

    def __init__(self, record_type: type[_Record]) -> None:
        self._record_type = record_type

    def __missing__(self, kind: str) -> _Record:
        return self.setdefault(kind, self._record_type())

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        return {kind: record.state_dict() for kind, record in self.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Replace the records with those that `state_dict` has described."""
        records = {kind: self._record_type.from_state(saved) for kind, saved in state.items()}
        self.clear()
        self.update(records)


def arguments_of(named_tuple: Callable[..., Any]) -> Conversion:
    """Save a named tuple of plain values as a list. It may therefore get new fields only at its end."""
    return Conversion(lambda value: deepcopy(list(value)), lambda saved: named_tuple(*saved))


def list_of(item: Conversion) -> Conversion:
    """Convert each item of a sequence."""
    return Conversion(lambda values: list(map(item.save, values)), lambda saved: list(map(item.load, saved)))


def _stored_fields(record_type: type) -> dict[str, Key | type[StoredRecord]]:
    fields = {}
    for name, hint in get_type_hints(record_type, include_extras=True).items():
        if hasattr(hint, "__metadata__"):
            fields[name] = hint.__metadata__[0]
        elif StoredRecord in getattr(hint, "__mro__", ()):
            fields[name] = hint
    return fields
