"""Looks up attributes and items as Python would, but runs no code: a property or a special method is only read."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import islice
from types import BuiltinMethodType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Protocol

import numpy
from torch import Tensor, nn

from wavelet._utils._torch.modules import buffer_table, child_table, parameter_table
from wavelet.engine.runner.effects.writes.restored import Restored
from wavelet.engine.runner.effects.writes.tables import LOOKUP_METHODS, is_table
from wavelet.engine.runner.effects.writes.values import (
    OTHER,
    SCALARS,
    SLICE,
    CallArguments,
    Existing,
    Literal,
    Made,
    Method,
    Unseen,
    Value,
    Values,
    existing,
    keys_in,
    union,
)
from wavelet.engine.runner.effects.writes.writer import Site
from wavelet.safety.state.held import UNSET, own_attributes
from wavelet.safety.state.reach import MAX_OBJECTS
from wavelet.safety.state.user_code import is_installed

BUILTIN_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
ARRAYS = (numpy.ndarray, Tensor)
_VIEW_ATTRIBUTES = frozenset({"T", "base", "data", "flat", "imag", "mT", "real"})
_ITEMS_OF_SAMPLE = 32
"""How many items at each end stand for a container that is not restored. The rows of a data set are all alike."""


class Reader(Protocol):
    """Reads the functions that a lookup or an operator would run. `Calls` is the only one."""

    def can_read(self, function: Any) -> bool:
        """Whether a function is Python code that is read, and not only known by its name."""

    def read(self, function: FunctionType, arguments: CallArguments, *, is_lookup: bool = False) -> Values:
        """Return what a function may return."""

    def read_at(
        self, site: Site, code: Hashable, arguments: CallArguments, body: Callable[[CallArguments], Values]
    ) -> Values:
        """Read a function's body at a site."""

    def call(self, callees: Values, arguments: CallArguments) -> Values:
        """Return what a call may return."""


class Objects:
    """The attributes and items of `Values`, including those that the code which was read so far has stored."""

    def __init__(self, restored: Restored, reader: Reader) -> None:
        self._restored = restored
        self._reader = reader
        self._stored: dict[int, Made] = {}  # by the identity of an existing object

    def stored_in(self, target: Existing | Made) -> Made:
        """Return the record of what the code stores in an object."""
        return target if isinstance(target, Made) else self._stored.setdefault(target.identity, Made())

    def attribute(self, owners: Values, name: str) -> Values:
        """Return ``owner.name``."""
        return union(self._attribute(owner, name) for owner in owners) or OTHER

    def computed_attribute(self, owners: Values, names: Values) -> Values:
        """Return ``getattr(owner, name)``."""
        found = [self._attribute(owner, name) for owner in owners for name in matching_names(owner, names)]
        return union(found) or OTHER

    def inherited(self, owners: Values, classes: Values, name: str) -> Values:
        """Return ``super(kind, owner).name``, where ``classes`` has the class that defines the calling method."""
        defining = [kind.value for kind in classes if isinstance(kind, Existing)]
        found = []
        for owner in owners:
            order = _classes_of(owner)
            found += [self._member(owner, order[at + 1 :], name) for at, kind in enumerate(order) if kind in defining]
        return union(found) or OTHER

    def attribute_names_of(self, owner: Existing) -> Collection[str]:
        """Return the names of an object's own attributes."""
        return _attributes_of(owner.value).keys()

    def setter_of(self, owner: Value, name: str) -> FunctionType | None:
        """Return the function that assigning to a property would run, if its code is read."""
        member = _member_of(_classes_of(owner), name)
        setter: Any = member.fset if type(member) is property else None
        return setter if self._reader.can_read(setter) and not is_table(owner) else None

    def special_method(self, owner: Value, name: str) -> FunctionType | None:
        """Return a method that Python looks up on the class, such as ``__getitem__``, if its code is read."""
        member = _member_of(_classes_of(owner), name)
        if not self._reader.can_read(member) or is_table(owner):
            return None
        is_known_by_kind = isinstance(owner, Existing) and issubclass(owner.kind, (nn.Module, *ARRAYS))
        is_torchs = member.__globals__.get("__name__", "").partition(".")[0] in ("torch", "numpy")
        function: FunctionType = member
        return None if is_known_by_kind and is_torchs else function

    def subscript(self, containers: Values, index: Values) -> Values:
        """Return ``container[index]``."""
        found = []
        for container in containers:
            if method := self.special_method(container, "__getitem__"):
                found.append(self._reader.read(method, CallArguments(((container,), index)), is_lookup=True))
            else:
                found.append(self.native_items(container, index))
        return union(found) or OTHER

    def native_items(self, container: Value, index: Values = OTHER) -> Values:
        """Return ``container[index]`` without the methods of a subclass."""
        if isinstance(container, Unseen):
            return (container,)
        if is_table(container):
            return self._part_of_table(container)
        if isinstance(container, Made):
            keys = keys_in(index)
            has_positions = container.is_tuple or not any(isinstance(key, int) for key in keys)
            return union(container.get(key if has_positions else None) for key in keys)
        if not isinstance(container, Existing):
            return ()
        if issubclass(container.kind, (*ARRAYS, memoryview)):
            return self._part_of_array(container, index)
        return union([self._items(container, keys_in(index)), self.stored_in(container).get()])

    def keys(self, containers: Values) -> Values:
        """Return the keys of dicts."""
        found = []
        for container in containers:
            if isinstance(container, Existing) and issubclass(container.kind, dict):
                found += [container.part("'s key", key) for key in self._sample(container, dict.keys(container.value))]
        return union([*found, OTHER])

    def contents(self, containers: Values) -> Values:
        """Return all that containers hold, which for a dict is the keys and the values."""
        return union([*map(self.native_items, containers), self.keys(containers)])

    def _attribute(self, owner: Value, name: str) -> Values:
        if isinstance(owner, Unseen):
            return owner, Method(owner, name)
        if is_table(owner):
            of_subclass = self._member(owner, _users_classes_of(owner), name)
            return union([self._part_of_table(owner), (Method(owner, name),), of_subclass])
        if isinstance(owner, Made) and name in ("__dict__", "__class__"):
            return (owner,) if name == "__dict__" else existing(name, owner.kind)
        if isinstance(owner, Made):
            held = owner.parts.get(name, ()) if owner.kind is None else owner.get(name)
            return union([held, self._member(owner, _classes_of(owner), name) or (Method(owner, name),)])
        if not isinstance(owner, Existing):
            return (Method(owner, name),) if name == "numpy" else ()
        return union([self._attribute_of_existing(owner, name), self.stored_in(owner).parts.get(name, ())])

    def _attribute_of_existing(self, owner: Existing, name: str) -> Values:
        held = _attributes_of(owner.value)
        if name == "__dict__":
            return owner.part(".__dict__", own_attributes(owner.value))
        if name == "__class__":
            return existing(owner.kind.__name__, owner.kind)
        if issubclass(owner.kind, ModuleType) and is_installed(owner.value):
            return existing(f"{owner.name}.{name}", held.get(name), is_of_library=True)
        if issubclass(owner.kind, ARRAYS) and name not in held:
            return (owner,) if name in _VIEW_ATTRIBUTES else (Method(owner, name),)
        classes = _classes_of(owner)
        is_property = type(_member_of(classes, name)) is property
        is_held = name in held and not (is_property or issubclass(owner.kind, type) or _is_stand_in(held[name]))
        if is_held and held[name] is not None:
            return owner.part(f".{name}", held[name])
        if not is_held and (member := self._member(owner, classes, name)):
            return member
        if not is_held and (fallback := self.special_method(owner, "__getattr__")):
            return self._reader.read(fallback, CallArguments(((owner,), (Literal(name),))), is_lookup=True)
        return OTHER if self._restored.will_search(owner.value, name) else (Unseen(f"{owner.name}.{name}"),)

    def _member(self, owner: Value, classes: tuple[type, ...], name: str) -> Values:
        """Return an attribute that one of an object's classes defines, or nothing if none does."""
        member = _member_of(classes, name)
        kind = type(member)
        is_class = isinstance(owner, Existing) and issubclass(owner.kind, type)
        if member is UNSET or member is None or kind is MemberDescriptorType:
            return ()
        if kind in (property, cached_property):
            return OTHER if is_class else self._property(owner, name, member)
        if kind is staticmethod:
            return existing(name, member.__func__)
        if kind is classmethod:
            return (Method(existing(classes[0].__name__, classes[0])[0], name, member.__func__),)
        is_descriptor = hasattr(kind, "__get__")
        if is_descriptor and not callable(member) and not is_class:
            return self._call_descriptor(member, owner)
        is_method = callable(member) and is_descriptor
        if is_class or not is_method:
            path = owner.name if isinstance(owner, Existing) else classes[0].__name__
            return existing(f"{path}.{name}", member)
        function = member if kind is FunctionType else own_attributes(member).get("__wrapped__")
        return (Method(owner, name, function if type(function) is FunctionType else None),)

    def _call_descriptor(self, descriptor: Any, owner: Value) -> Values:
        getter = type(descriptor).__get__
        if not self._reader.can_read(getter):
            return OTHER
        return self._reader.read(getter, CallArguments((existing("descriptor", descriptor), (owner,))), is_lookup=True)

    def _property(self, owner: Value, name: str, member: Any) -> Values:
        is_cached = type(member) is cached_property
        getter = member.func if is_cached else member.fget
        is_read = self._reader.can_read(getter)
        result = self._reader.read(getter, CallArguments(((owner,),)), is_lookup=True) if is_read else OTHER
        if not isinstance(owner, Existing):
            return result
        path = f"{owner.name}.{name}"  # the user does not know the private attributes behind it
        result = tuple(
            replace(value, name=path) if isinstance(value, (Existing, Unseen)) else value for value in result
        )
        # A cached value that an extra call has made would stay, with all that the call has written to it.
        stays = is_cached and not issubclass(owner.kind, nn.Module)
        return union([result, (Unseen(path),)]) if stays else result

    def _items(self, container: Existing, keys: list[Hashable]) -> Values:
        value = container.value
        if issubclass(container.kind, nn.Module):
            members = *child_table(value).items(), *parameter_table(value).items()
            return union(container.part(f".{name}", member) for name, member in members)
        if not issubclass(container.kind, BUILTIN_CONTAINERS):
            return ()
        base: Any = next(base for base in BUILTIN_CONTAINERS if issubclass(container.kind, base))
        if base is dict and None not in keys:
            items = [(f"[{key!r}]", dict.get(value, key)) for key in keys]
        elif base is tuple and None not in keys:
            items = [(f"[{at}]", item) for at, item in enumerate(tuple.__iter__(value)) if at in keys]
        else:
            all_items = dict.values(value) if base is dict else value
            items = [("[...]", item) for item in self._sample(container, all_items)]
        found = union(container.part(suffix, item) for suffix, item in items)
        may_be_filled_later = all(item is None for _, item in items) and base is not tuple
        if may_be_filled_later and not self._restored.has_contents(value):
            return (Unseen(f"{container.name}[...]"),)
        return found

    def _sample(self, container: Existing, items: Any) -> list[Any]:
        """Return the objects in a container that is restored, and some items from both ends of any other."""
        base: Any = next((base for base in BUILTIN_CONTAINERS if issubclass(type(items), base)), type(items))
        forwards: Iterator[Any] = base.__iter__(items)
        if self._restored.has_contents(container.value):
            objects = [item for item in list(base.__iter__(items)) if type(item) not in SCALARS]
            if len(objects) <= MAX_OBJECTS:
                return objects
        backwards = base.__reversed__(items) if hasattr(base, "__reversed__") else ()
        return [*islice(forwards, _ITEMS_OF_SAMPLE), *islice(backwards, _ITEMS_OF_SAMPLE)]

    def _part_of_table(self, table: Value) -> Values:
        """Return what any lookup in a table may give, and read a subclass's methods that pandas may call for it."""
        classes = _users_classes_of(table)
        methods = union(self._member(table, classes, name) for name in LOOKUP_METHODS)
        return union([(table,), self._reader.call(methods, CallArguments(rest=OTHER)) if methods else ()])

    def _part_of_array(self, array: Existing, index: Values) -> Values:
        if issubclass(array.kind, numpy.ndarray) and array.value.dtype == object:
            items = numpy.asarray(array.value).flat[:_ITEMS_OF_SAMPLE]
            return union([*(array.part("[...]", item) for item in items), (array,)])
        is_vector = issubclass(array.kind, numpy.ndarray) and array.value.ndim == 1 and not array.value.dtype.names
        gives_number = is_vector and SLICE[0] not in index
        makes_copy = all(isinstance(entry, Made) and not entry.is_tuple for entry in index)  # a list or an array does
        return OTHER if gives_number or makes_copy else (array,)


def as_method(callee: Existing) -> Method | None:
    """Return a bound method that exists already, such as the value of ``record = results.append``, as a `Method`."""
    if callee.kind not in (MethodType, BuiltinMethodType):
        return None
    receiver = callee.value.__self__
    if receiver is None or issubclass(type(receiver), (ModuleType, numpy.ufunc)):  # it is a native function
        return None
    function = getattr(callee.value, "__func__", None)
    name = callee.name.rpartition(".")[0] or f"{callee.name}.__self__"
    (owner,) = existing(name, receiver, is_of_library=callee.is_of_library)
    return Method(owner, getattr(callee.value, "__name__", ""), function if type(function) is FunctionType else None)


def matching_names(owner: Value, names: Values) -> Iterable[str]:
    """Return the attributes of an object that a computed name may stand for. "..." stands for one that it lacks."""
    if None not in (keys := keys_in(names)):
        return map(str, keys)
    patterns = [str(name.value) if isinstance(name, Literal) else ".*" for name in names]
    candidates: list[Any] = []
    if isinstance(owner, Existing):
        candidates += _attributes_of(owner.value)
    elif isinstance(owner, Made):
        candidates += owner.parts
    for kind in _users_classes_of(owner):
        candidates += [name for name in vars(kind) if not name.startswith("__")]
    matches = re.compile("|".join(patterns)).fullmatch
    return [name for name in candidates if isinstance(name, str) and matches(name)] or ["..."]


def _attributes_of(owner: Any) -> Mapping[str, Any]:
    held = own_attributes(owner)
    if not (issubclass(type(owner), nn.Module) and "_modules" in held):
        return held
    tables = parameter_table(owner), buffer_table(owner), child_table(owner), held
    return {name: value for table in tables for name, value in table.items()}


def _is_stand_in(value: Any) -> bool:
    """Whether an attribute is a function that Wavelet has put in the place of a method, and that passes calls on."""
    return type(value) is FunctionType and str(value.__globals__.get("__name__")).startswith("wavelet.")


def _classes_of(owner: Value) -> tuple[type, ...]:
    """Return the classes in which an attribute is looked up. Wavelet's own only pass the calls on."""
    if isinstance(owner, Existing):
        kind = owner.value if issubclass(owner.kind, type) else owner.kind
    elif isinstance(owner, Made) and owner.kind is not None:
        kind = owner.kind
    else:
        return ()
    return tuple(base for base in kind.__mro__ if not str(base.__module__).startswith("wavelet."))


def _users_classes_of(owner: Value) -> tuple[type, ...]:
    return tuple(kind for kind in _classes_of(owner) if not is_installed(kind))


def _member_of(classes: tuple[type, ...], name: str) -> Any:
    return next((vars(kind)[name] for kind in classes if name in vars(kind)), UNSET)
