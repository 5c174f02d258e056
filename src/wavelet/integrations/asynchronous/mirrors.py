"""Shows a wave's weights and layers in place of the user's, also inside the lists, tuples and dicts of a module.

For example, ``self.hparams`` holds a network and a list. A step reads a mirror of that dict, which has the same class,
the wave's network, and the user's own list. What the step assigns in the mirror is assigned in the user's dict.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any

_WRITING_METHODS = (
    *("__setitem__", "__delitem__", "__iadd__", "__imul__", "__ior__", "__missing__", "append", "clear", "extend"),
    *("insert", "move_to_end", "pop", "popitem", "remove", "reverse", "setdefault", "sort", "update"),
)


class Replacements:
    """The object that a wave has in place of each of the user's weights and layers."""

    def __init__(self) -> None:
        self._mine: dict[int, Any] = {}  # by the id of the user's object
        self._theirs: dict[int, Any] = {}  # by the id of the wave's object

    def add(self, theirs: Any, mine: Any) -> None:
        """Let ``mine`` stand for the user's object ``theirs``."""
        self._mine[id(theirs)], self._theirs[id(mine)] = mine, theirs

    def __iter__(self) -> Iterator[Any]:
        return iter(self._mine.values())

    def for_wave(self, value: Any) -> Any:
        """Return a value of the user's as the wave must see it. One that holds nothing to replace stays itself."""
        if id(value) in self._mine:
            return self._mine[id(value)]
        if not _holds_any(value, self._mine):
            return value
        if type(value) is tuple:
            return tuple(map(self.for_wave, value))
        kind: type = type(value)
        mirror = _storage_class(value).__new__(_mirror_class(kind))
        if hasattr(value, "__dict__"):
            object.__setattr__(mirror, "__dict__", vars(value))
        if isinstance(value, defaultdict):
            object.__setattr__(mirror, "default_factory", value.default_factory)
        object.__setattr__(mirror, "_mirrored", (value, self))
        _fill(mirror)
        return mirror

    def for_user(self, value: Any) -> Any:
        """Return what to store in the user's module for a value of the wave's."""
        if isinstance(value, _Mirror):
            return value._mirrored[0]
        if id(value) in self._theirs:
            return self._theirs[id(value)]
        if type(value) not in (dict, list, tuple) or not _holds_any(value, self._theirs):
            return value
        if type(value) is dict:
            return {key: self.for_user(item) for key, item in value.items()}
        return type(value)(map(self.for_user, value))


class _Mirror:
    """Marks a copy of a list or a dict whose writes go to the original."""

    __slots__ = ()
    _mirrored: tuple[Any, Replacements]


def _holds_any(value: Any, ids: dict[int, Any]) -> bool:
    return any(id(item) in ids or _holds_any(item, ids) for item in _items_of(value))


def _items_of(value: Any) -> Iterable[Any]:
    if isinstance(value, dict):
        return dict.values(value)
    is_sequence = type(value) in (list, tuple) or isinstance(value, _Mirror)
    return value if is_sequence else ()


def _storage_class(container: Any) -> Any:
    """Return the built-in class whose methods change a container without running any code of a subclass."""
    return next(kind for kind in (OrderedDict, dict, list) if isinstance(container, kind))


def _fill(mirror: Any) -> None:
    original, replacements = mirror._mirrored
    storage = _storage_class(mirror)
    storage.clear(mirror)
    if storage is list:
        list.extend(mirror, map(replacements.for_wave, original))
        return
    for key, item in storage.items(original):
        storage.__setitem__(mirror, key, replacements.for_wave(item))


@cache
def _mirror_class(kind: type) -> type:
    def new(_mirror_class: type, /, *args: Any, **kwargs: Any) -> Any:
        return kind(*args, **kwargs)  # as in ``copy()``, whose result is an ordinary container

    def reduce(mirror: Any, _protocol: int) -> Any:
        """A copy or a pickle has the user's class and the wave's items."""
        storage = _storage_class(mirror)
        return _rebuilt, (kind, storage(mirror), getattr(mirror, "__dict__", {}))

    methods = {name: _writing_through(name) for name in _WRITING_METHODS if hasattr(kind, name)}
    content = {"__slots__": ("_mirrored",), "__new__": new, "__reduce_ex__": reduce, **methods}
    return type(kind.__name__, (kind, _Mirror), content)


def _rebuilt(kind: type, items: Any, attributes: dict[str, Any]) -> Any:
    storage = _storage_class(items)
    container = storage.__new__(kind)
    storage.__init__(container, items)
    if attributes:
        vars(container).update(attributes)
    return container


def _writing_through(name: str) -> Callable[..., Any]:
    def write(mirror: Any, /, *args: Any, **kwargs: Any) -> Any:
        original, replacements = mirror._mirrored
        result = getattr(original, name)(*replacements.for_user(args), **replacements.for_user(kwargs))
        _fill(mirror)
        return mirror if result is original else replacements.for_wave(result)

    return write
