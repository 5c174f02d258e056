"""Copies and drops the key-value caches of a recomputed module, so that its forward does not write to them twice.

Each run gets a copy of the cache as it was. What the first run has written is dropped, since it would take more memory
than the module's input. Anything that reads it after all raises, and the budget then plans with the caches.
"""

import copy
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.tensors import wrapper_of
from wavelet.devices import map_tensors
from wavelet.model.outputs import is_cache


class CacheIsRead(RuntimeError):
    """Something has read an entry of a key-value cache that was dropped."""


class Dropped(Tensor):
    """A placeholder for a dropped cache entry. It keeps the entry's shape, from which a cache tells its length."""

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if func is torch.ops.aten.detach.default:  # as the engine does with the loss's outputs
            return wrapper_of(Dropped, tuple(args[0].shape), args[0].dtype, args[0].device)
        raise CacheIsRead(
            "a key-value cache is read, which a budget drops where it recomputes. To keep it, use it inside the loss "
            "function."
        )

    def __repr__(self) -> str:  # type: ignore[override]
        return f"<a dropped cache entry of shape {tuple(self.shape)}>"


def caches_in(value: Any) -> list[Any]:
    """Return the caches in some containers, each once."""
    caches: dict[int, Any] = {}
    map_caches(value, lambda cache: caches.setdefault(id(cache), cache))
    return list(caches.values())


def with_copies(value: Any) -> Any:
    """Return the containers with a copy of each cache, which shares only its tensors."""
    copies = {id(cache): _copied(cache, lambda tensor: tensor) for cache in caches_in(value)}
    if not copies:
        return value
    return map_caches(value, lambda cache: copies[id(cache)])


def entries_of(caches: Sequence[Any]) -> list[Tensor]:
    """Return the tensors that caches hold, except those that were dropped, and lengths and other single numbers."""
    tensors: dict[int, Tensor] = {}
    _copied(list(caches), lambda tensor: tensors.setdefault(id(tensor), tensor))
    return [tensor for tensor in tensors.values() if not isinstance(tensor, Dropped) and tensor.numel() > 1]


def take_over(cache: Any, written: Any, *, kept: Sequence[Tensor] = ()) -> None:
    """Give a cache the state of a copy that was written, and drop the entries that are not ``kept``."""
    dropped_ids = set(map(id, entries_of([written]))) - set(map(id, kept))

    def drop(entry: Tensor) -> Tensor:
        if id(entry) not in dropped_ids:
            return entry
        dropped: Dropped = wrapper_of(Dropped, tuple(entry.shape), entry.dtype, entry.device)
        return dropped

    vars(cache).update(vars(_copied(written, drop)))  # in place, since the caller holds this very object


def map_caches(value: Any, change: Callable[[Any], Any]) -> Any:
    """Return the containers with ``change`` applied to each cache."""
    return map_tensors(
        value, lambda item: change(item) if is_cache(item) else item, opens=lambda item: not is_cache(item)
    )


def _copied(value: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """Return a copy of a cache, or of something in one, with ``change`` applied to each tensor."""
    if isinstance(value, Tensor):
        return change(value)
    if type(value) in (list, tuple):
        return type(value)(_copied(item, change) for item in value)
    if type(value) is dict:
        return {key: _copied(item, change) for key, item in value.items()}
    if not _may_hold_entries(value):
        return value
    copied = copy.copy(value)
    vars(copied).update(_copied(vars(value), change))
    return copied


def _may_hold_entries(value: Any) -> bool:
    """Whether an object looks like a cache or one of its layers, unlike a class or a module that it refers to."""
    is_named_cache = any("Cache" in base.__name__ for base in type(value).__mro__)
    if not is_named_cache and not hasattr(value, "update"):
        return False
    return hasattr(value, "__dict__") and not isinstance(value, (type, nn.Module))
