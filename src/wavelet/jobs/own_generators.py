"""Finds the random generators that a loader's objects own, such as a dataset's ``self.rng``, and saves their states.

A generator is named by the path that leads to it, such as ``loader.dataset.transforms[1].rng``. So a resumed program,
which has built the same objects again, finds it under the same name.
"""

import json
import random
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import BuiltinMethodType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType, NoneType
from typing import Any

import numpy
import torch
from torch import Tensor

type GeneratorStates = dict[str, Tensor | str]
"""The state of each generator by its name. Those of Python and NumPy are JSON, which loads with ``weights_only``."""

_GENERATORS = (torch.Generator, random.Random, numpy.random.RandomState, numpy.random.BitGenerator)
_LEAVES = (NoneType, int, float, str, bytes, Tensor, numpy.ndarray, numpy.generic, ModuleType, random.SystemRandom)
"""What holds no generator, or one without a state."""
_MOST_OBJECTS = 20_000
"""The search visits this many of the nearest objects, since a dataset may refer to the whole program."""
_MOST_MIXED_ITEMS = 64
"""The items of a longer container are taken to be alike, as samples or shards are, so its first stands for all."""
_MOST_OBJECTS_IN_ITEM = 200
"""The limit for the search in that first item."""


def states_in(roots: Mapping[str, object]) -> GeneratorStates:
    """Return the states of the generators that the named ``roots`` lead to, apart from the global generators."""
    return {name: _state_of(generator) for name, generator in _search(roots, _MOST_OBJECTS)}


def restore(roots: Mapping[str, object], states: GeneratorStates) -> bool:
    """Give the generators the result of `states_in`, and return whether all of them were found."""
    if not states:
        return True
    generators = dict(_search(roots, _MOST_OBJECTS))
    for name in states.keys() & generators.keys():
        _set_state(generators[name], states[name])
    return states.keys() <= generators.keys()


def are_equal(first: GeneratorStates, second: GeneratorStates) -> bool:
    """Return whether two results of `states_in` have the same generators in the same states."""

    def comparable(states: GeneratorStates) -> dict[str, Any]:
        return {name: state.tolist() if isinstance(state, Tensor) else state for name, state in states.items()}

    return comparable(first) == comparable(second)


def _search(roots: Mapping[str, object], limit: int) -> Iterator[tuple[str, Any]]:
    """Yield each generator with its name, nearest first. This calls no property and no ``__getattr__`` of an object."""
    global_generators = torch.default_generator, random._inst, numpy.random.mtrand._rand
    seen: dict[int, object] = {id(generator): generator for generator in global_generators}
    waiting = deque(roots.items())
    while waiting and len(seen) < limit:
        path, value = waiting.popleft()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        if issubclass(type(value), _GENERATORS):
            yield f"{path}: {type(value).__name__}", value
            continue
        parts = _parts_of(value, looks_into_long=limit > _MOST_OBJECTS_IN_ITEM)
        waiting.extend((path + step, part) for step, part in parts if not issubclass(type(part), _LEAVES))


def _parts_of(value: Any, *, looks_into_long: bool) -> Iterator[tuple[str, object]]:
    """Yield what an object refers to, each with the step that it adds to a path."""
    kind = type(value)
    if issubclass(kind, type):
        if _is_in_program(value.__module__):
            yield from ((f".{name}", member) for name, member in list(vars(value).items()))
            yield from ((f".{base.__name__}", base) for base in value.__bases__)
        return
    if issubclass(kind, numpy.random.Generator):
        yield "", value.bit_generator
    elif kind is FunctionType:
        yield from _parts_of_function(value)
    elif kind in (MethodType, BuiltinMethodType):
        yield ".__self__", value.__self__
    elif kind in (staticmethod, classmethod):
        yield "", value.__func__
    elif issubclass(kind, partial):
        yield from ((".func", value.func), (".args", value.args), (".keywords", value.keywords))
    elif issubclass(kind, (dict, list, tuple)):
        yield from _items_of(value, looks_into_long=looks_into_long)
    yield from _attributes_of(value)
    yield ".__class__", kind


def _items_of(container: Any, *, looks_into_long: bool) -> Iterator[tuple[str, object]]:
    # The methods of a subclass might load samples.
    kind: Any = next(base for base in (dict, list, tuple) if issubclass(type(container), base))
    items = dict.values(container) if kind is dict else container
    iterate = iter if kind is dict else kind.__iter__
    if kind.__len__(container) > _MOST_MIXED_ITEMS:
        first = {"": next(iterate(items))}
        if not looks_into_long or not any(_search(first, _MOST_OBJECTS_IN_ITEM)):
            return
    keys = list(islice(dict.keys(container), _MOST_OBJECTS)) if kind is dict else []
    for index, item in enumerate(list(islice(iterate(items), _MOST_OBJECTS))):
        has_name = index < len(keys) and type(keys[index]) is str
        yield f"[{keys[index] if has_name else index!r}]", item


def _attributes_of(value: object) -> Iterator[tuple[str, object]]:
    with suppress(AttributeError, TypeError):
        yield from ((f".{name}", part) for name, part in list(object.__getattribute__(value, "__dict__").items()))
    for kind in type(value).__mro__:
        for name, slot in vars(kind).items() if "__slots__" in vars(kind) else ():
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError):  # The slot may be empty.
                    yield f".{name}", slot.__get__(value)


def _parts_of_function(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yield a function's defaults and the variables around it that it uses."""
    yield from ((".__defaults__", function.__defaults__), (".__kwdefaults__", function.__kwdefaults__))
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable may have no value yet.
            yield f".{name}", cell.cell_contents
    if not _is_in_program(function.__globals__.get("__name__")):
        return
    names = list(_names_in(function.__code__))
    for name in filter(function.__globals__.__contains__, names):
        variable = function.__globals__[name]
        yield f".{name}", variable
        if type(variable) is ModuleType and _is_in_program(variable.__name__):  # The code may say ``utils.rng``.
            yield from ((f".{name}.{inner}", vars(variable)[inner]) for inner in names if inner in vars(variable))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _is_in_program(module_name: object) -> bool:
    """Return whether a module is the user's own. A library's globals lead to all of it, and to no loader's state."""
    package = str(module_name).partition(".")[0]
    if package == "wavelet" or package in sys.stdlib_module_names:
        return False
    return "-packages" not in str(getattr(sys.modules.get(package), "__file__", ""))


def _state_of(generator: Any) -> Tensor | str:
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        return json.dumps(generator.getstate())
    is_legacy = isinstance(generator, numpy.random.RandomState)
    state = generator.get_state(legacy=False) if is_legacy else generator.state
    return json.dumps(state, default=lambda array: array.tolist())


def _set_state(generator: Any, state: Tensor | str) -> None:
    if isinstance(state, Tensor):
        generator.set_state(state.cpu())
    elif isinstance(generator, random.Random):
        version, keys, gauss = json.loads(state)
        generator.setstate((version, tuple(keys), gauss))
    elif isinstance(generator, numpy.random.RandomState):
        generator.set_state(json.loads(state))
    else:
        generator.state = json.loads(state)
