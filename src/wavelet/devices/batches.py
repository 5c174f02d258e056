"""Finding, copying and moving the tensors of a batch, also those inside objects such as a ``BatchEncoding``.

`map_paths` alone defines which containers are searched for a batch's fields, and how they are rebuilt.
"""

import copy
import dataclasses
import itertools
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from types import ModuleType, NoneType
from typing import Any

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.tensors import inner_tensors, sparse_parts
from wavelet.devices.host import known_values, remember, send
from wavelet.devices.shards import local

Path = tuple[Any, ...]
"""The keys, field names and indexes that lead to a value."""


def entries_of(value: Any) -> Mapping[Any, Any] | None:
    """Return what a mapping, named tuple, list, tuple or dataclass holds, by name or index; None for anything else."""
    if isinstance(value, Tensor):
        return None
    if type(value) in (list, tuple):  # the usual case, which is quicker to tell than a mapping
        return dict(enumerate(value))
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (list, tuple)):
        return dict(zip(getattr(value, "_fields", range(len(value))), value, strict=True))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = (field.name for field in dataclasses.fields(value))
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    return None


def map_paths(
    value: Any,
    change: Callable[[Path, Any], Any],
    opens: Callable[[Any], bool] = lambda value: True,
    path: Path = (),
    *,
    copies: bool = False,
) -> Any:
    """Return ``value`` with ``change(path, leaf)`` in the place of everything that is not a container.

    Args:
        value: A leaf, or containers nested to any depth.
        change: The function that maps a path and a leaf to the new leaf. It returns the same object for no change.
        opens: A predicate that says whether to look into a container. One that it rejects is treated as a leaf.
        path: The path of ``value`` itself, which is the prefix of all other paths.
        copies: Whether to copy every mutable container, and not only those in which something changes.
    """
    if isinstance(value, Tensor) or not opens(value) or (entries := entries_of(value)) is None:
        return change(path, value)
    changed = {}
    for key, item in entries.items():
        if (new := map_paths(item, change, opens, (*path, key), copies=copies)) is not item:
            changed[key] = new
    if changed:
        return _rebuilt(value, entries, changed)
    return copy.copy(value) if copies and _can_be_written(value) else value


def map_tensors(
    value: Any, change: Callable[[Any], Any], *, opens: Callable[[Any], bool] = lambda value: True, copies: bool = False
) -> Any:
    """Do what `map_paths` does, for a ``change`` that takes only the leaf, which is a tensor or any other object."""
    return map_paths(value, lambda _, leaf: change(leaf), opens, copies=copies)


def leaves_seen_by(walk: Callable[..., Any], value: Any, **options: Any) -> list[Any]:
    """Return the leaves that a function such as `map_tensors` visits in ``value``, in its order."""
    leaves: list[Any] = []

    def keep(leaf: Any) -> Any:
        leaves.append(leaf)
        return leaf

    walk(value, keep, **options)
    return leaves


def is_array_of_numbers(value: Any) -> bool:
    """Whether a leaf is a NumPy array with at least one dimension, whose values a tensor can hold."""
    return type(value) is numpy.ndarray and value.ndim > 0 and value.dtype.kind in "biuf" and value.itemsize <= 8


def _can_be_written(container: Any) -> bool:
    return isinstance(container, (list, MutableMapping)) or dataclasses.is_dataclass(container)


def _rebuilt(old: Any, entries: Mapping[Any, Any], changed: dict[Any, Any]) -> Any:
    if isinstance(old, (list, tuple)):
        items = list({**entries, **changed}.values())
        return type(old)(*items) if hasattr(old, "_fields") else type(old)(items)
    try:
        copied = copy.copy(old)
        for key, item in changed.items():
            if entries is old:
                copied[key] = item
            else:  # a dataclass, which may be frozen
                object.__setattr__(copied, key, item)
    except TypeError:  # a read-only mapping
        return type(old)({**old, **changed})
    return copied


def move(batch: Any, device: torch.device | None, *, copy: bool = False, but: Iterable[Tensor] = ()) -> Any:
    """Return ``batch`` with its tensors on ``device``. It is the same object if nothing is moved or copied.

    Tensors are found in mappings, sequences, named tuples, dataclasses, and in objects with a ``to(device)`` of their
    own (``BatchEncoding``, ``PackedSequence``) or that hold nothing but values. Anything else is passed on as it is.

    Args:
        batch: A tensor, or any nested structure that holds tensors.
        device: The target device, or None to leave each tensor where it is.
        copy: Whether to copy the containers, and the tensors that are on the device already. A loader may fill the same
            memory again while a backward reads it, and a loss function may edit its batch.
        but: The tensors that are exempt from copying.
    """
    flat = () if copy else _flat_tensors(batch)
    if flat and all(tensor.device == device for tensor in flat):
        return batch
    copies: dict[int, Any] = {id(tensor): None for tensor in tensors_in(batch)} if copy else {}
    for tensor in but:
        copies.pop(id(tensor), None)

    def to_device(value: Any) -> Any:
        if device is None:
            return value
        if isinstance(value, Tensor):
            return value if value.device == device else send(value, device)
        return value.to(device) if callable(getattr(value, "to", None)) else value

    def own(value: Any) -> Any:
        if isinstance(value, (numpy.ndarray, set, deque)):
            return value.copy()
        if id(value) not in copies or value.requires_grad:  # the move has copied it, it is exempt, or it is trained
            return value
        if copies[id(value)] is None:  # a tensor that appears twice gets one shared copy
            copies[id(value)] = value.clone()
            if value.is_cuda and (known := known_values(value)) is not None:
                remember(copies[id(value)], known)
        return copies[id(value)]

    moved = map_tensors(batch, to_device, opens=_has_no_to)
    return map_inside(moved, own, enters=_is_batch, copies=True) if copy else moved


def map_inside(
    value: Any,
    change: Callable[[Any], Any],
    *,
    enters: Callable[[Any], bool],
    done: dict[int, Any] | None = None,
    copies: bool = False,
) -> Any:
    """Like `map_tensors`, but also map the attributes of objects. An object is copied if an attribute changes.

    Args:
        value: A leaf, or containers and objects nested to any depth.
        change: The function that maps a leaf to the new leaf. It returns the same object for no change.
        enters: A predicate that says whether to look into an object's attributes.
        done: The results for the objects visited so far, keyed by their ids.
        copies: Whether to copy every mutable container, and not only those in which something changes.
    """
    known: dict[int, Any] = {} if done is None else done

    def inside(item: Any) -> Any:  # a recursive closure would keep the tensors alive until garbage collection
        if (
            isinstance(item, (Tensor, type, nn.Module, ModuleType))
            or not (held := attributes_held_by(item))
            or not enters(item)
        ):
            return change(item)
        if id(item) not in known:
            known[id(item)] = item  # it may hold itself
            new = {
                name: map_inside(old, change, enters=enters, done=known, copies=copies) for name, old in held.items()
            }
            changed = {name: part for name, part in new.items() if part is not held[name]}
            if changed:
                known[id(item)] = copied = copy.copy(item)
                for name, part in changed.items():
                    object.__setattr__(copied, name, part)
        return known[id(item)]

    return map_tensors(value, inside, copies=copies)


def _moves_itself(value: Any) -> bool:
    return callable(getattr(value, "to", None))


def _is_batch(value: Any) -> bool:
    return _moves_itself(value) or holds_values(value)


def attributes_held_by(value: Any) -> dict[str, Any]:
    """Return an object's instance attributes by name, including those in ``__slots__``."""
    if isinstance(value, (str, int, float, NoneType)):
        return {}
    slots = (vars(kind).get("__slots__", ()) for kind in type(value).__mro__)
    names = itertools.chain(*([declared] if isinstance(declared, str) else declared for declared in slots))
    return {name: getattr(value, name) for name in names if hasattr(value, name)} | getattr(value, "__dict__", {})


_GENERATORS_AND_ARRAYS = (
    numpy.ndarray,
    torch.Generator,
    random.Random,
    numpy.random.Generator,
    numpy.random.RandomState,
)


def holds_values(value: Any) -> bool:
    """Whether an object holds only plain data, like a counter or a random generator and unlike a module or a logger."""
    held = attributes_held_by(value)
    return isinstance(value, _GENERATORS_AND_ARRAYS) or (bool(held) and not callable(value) and _is_value(held))


def _is_value(value: Any) -> bool:
    if isinstance(value, (dict, list, tuple, set)):
        return all(map(_is_value, value.values() if isinstance(value, dict) else value))
    return value is None or isinstance(value, (bool, int, float, complex, str, Tensor, *_GENERATORS_AND_ARRAYS))


def _has_no_to(value: Any) -> bool:
    return not _moves_itself(value)


def _flat_tensors(value: Any) -> list[Tensor]:
    """Return the items of a tuple, list or dict that holds only tensors, and otherwise an empty list.

    Most batches have this form, and the general traversal would cost a tiny model a few percent of its step.
    """
    if type(value) not in (tuple, list, dict):
        return []
    items = list(value.values() if type(value) is dict else value)
    return items if all(isinstance(item, Tensor) for item in items) else []


def tensors_in(value: Any) -> list[Tensor]:
    """Return the tensors in containers, and in objects that have a ``to(device)`` method or hold only plain data."""
    if flat := _flat_tensors(value):
        return flat
    return [leaf for leaf in leaves_seen_by(map_inside, value, enters=_is_batch) if isinstance(leaf, Tensor)]


def reachable_tensors(roots: Iterable[Any]) -> Iterator[Tensor]:
    """Yield each tensor that containers and objects of any kind hold, at any depth. Modules and functions hold none."""
    pending = list(roots)
    seen: dict[int, Any] = {}  # the values are kept so that no id is used again
    while pending:
        value = pending.pop()
        if id(value) in seen or callable(value) or isinstance(value, ModuleType):
            continue
        seen[id(value)] = value
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, Mapping):
            pending.extend(value.values())
        elif isinstance(value, (list, tuple, deque, set, frozenset)):
            pending.extend(value)
        else:
            pending.extend(attributes_held_by(value).values())


def num_samples(batch: Any) -> int:
    """Return the length of the batch's first tensor that is not a scalar, or 1 if there is none."""
    return next((len(tensor) for tensor in tensors_in(batch) if tensor.dim()), 1)


def parts_of(tensor: Tensor) -> list[Tensor]:
    """Return the dense local tensors that store the data of a sparse, quantized or distributed tensor.

    For any other tensor, return ``[tensor]``.
    """
    tensor = local(tensor)
    if inner := inner_tensors(tensor):
        return [part for inner_tensor in inner for part in parts_of(inner_tensor)]
    if tensor.layout == torch.strided:
        return [tensor]
    if tensor.layout == torch.sparse_coo:
        return sparse_parts(tensor)
    by_rows = tensor.layout in (torch.sparse_csr, torch.sparse_bsr)
    ends, places = (
        (tensor.crow_indices(), tensor.col_indices()) if by_rows else (tensor.ccol_indices(), tensor.row_indices())
    )
    return [ends, places, tensor.values()]


def bytes_of(tensor: Tensor) -> int:
    """Return the bytes that a tensor of any layout takes on this rank."""
    return sum(part.nbytes for part in parts_of(tensor))
