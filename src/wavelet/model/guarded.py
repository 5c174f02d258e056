"""Intercepts uses of the user's tensors during their update, so that each use waits and sees the newest values."""

import copy
import functools
import math
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from wavelet._utils._torch.tensors import tree_leaves, tree_map_only, without_subclass_overrides
from wavelet.model.module_contents import Withheld

_DATA_ATTRIBUTES = frozenset({"data", "T", "mT", "H", "mH", "real", "imag"})
"""The attributes of a tensor that expose its elements; all others are metadata."""
_METADATA_METHODS = frozenset(
    {"requires_grad_", "size", "dim", "numel", "element_size", "is_floating_point", "is_complex", "is_inference"}
)
"""Methods that do not touch the elements."""


_set = object.__setattr__
"""Skips the patches of ``Tensor.__setattr__``, which would take most of the time of guarding."""
_DTENSOR_METHODS = ("full_tensor", "redistribute", "to_local")
"""The methods of sharded tensors that expose elements without going through `_Guarded`."""


class _Guarded(Withheld):
    """A mixin for the subclass that replaces a tensor's class while it is guarded."""

    guard: ClassVar[Guard]

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, arguments: tuple[Any, ...] = (), named: dict[str, Any] | None = None
    ) -> Any:
        if substitutes := cls.guard.substitutes.get(threading.get_ident()):
            arguments, named = tree_map_only(_Guarded, lambda used: substitutes.get(id(used), used), (arguments, named))
            left = (leaf for leaf in tree_leaves((arguments, named)) if isinstance(leaf, _Guarded))
            if not any(leaf.guard is cls.guard for leaf in left):
                return function(*arguments, **(named or {}))
        if _is_metadata_access(function):
            with without_subclass_overrides():
                return function(*arguments, **(named or {}))
        return cls.guard.call(function, arguments, named or {})

    def drain_engine(self) -> None:
        self.guard.newest(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        self.drain_engine()
        return copy.deepcopy(self, memo)

    def __reduce_ex__(self, protocol: Any) -> Any:
        self.drain_engine()
        return self.__reduce_ex__(protocol)


class Guard:
    """Intercepts every use of some tensors, between `raise_` and `lower`.

    Each tensor's class is replaced during that time, as torch does with lazy parameters. An evaluation, a checkpoint, a
    moving average or a printed norm is therefore right without an explicit drain. The few torch functions that do not
    dispatch on the class, such as ``torch.tensor`` and ``torch.func``, see NaN or the smallest integer instead of
    plausible stale values.

    Args:
        newest: A function that gets the operands when a guarded tensor is used. It must stop guarding them, or raise.
        marker: A further base class for the guarded tensors, by which other code can recognize them.
    """

    def __init__(self, newest: Callable[[Any], object], *, marker: type | None = None) -> None:
        self._mixins = (_Guarded,) if marker is None else (_Guarded, marker)
        self.newest = newest
        self.substitutes: dict[int, Mapping[int, Tensor]] = {}  # by thread
        self._classes: dict[type, type] = {}
        self._before: dict[int, tuple[Tensor, type, Tensor]] = {}

    @property
    def is_raised(self) -> bool:
        """Whether the guard is active."""
        return bool(self._before)

    @contextmanager
    def substituting(self, substitutes: Mapping[int, Tensor]) -> Iterator[None]:
        """Let this thread's functions use other tensors in the place of the guarded ones, whose ids are the keys."""
        thread = threading.get_ident()
        outer = self.substitutes.get(thread, {})
        self.substitutes[thread] = substitutes
        try:
            yield
        finally:
            self.substitutes[thread] = outer

    def call(self, function: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Run a function that needs the elements of a guarded tensor."""
        self.newest((arguments, named))
        return function(*arguments, **named)

    def stand_in_for(self, data: Tensor) -> Tensor:
        """Return the data that a tensor has while it is guarded."""
        return _poison(data.dtype, data.device).expand(data.shape)

    def raise_(self, tensors: Iterable[Tensor]) -> None:
        """Start guarding ``tensors``, in addition to those that are already guarded."""
        for tensor in tensors:
            if id(tensor) in self._before:  # an optimizer may list a tied weight twice
                continue
            kind, data = type(tensor), tensor.data
            self._before[id(tensor)] = tensor, kind, data
            _set(tensor, "__class__", self._classes.get(kind) or self._guarded(kind))  # first, for other threads' sake
            if kind in (Tensor, nn.Parameter) and data.layout == torch.strided:
                with without_subclass_overrides():
                    _set(tensor, "data", self.stand_in_for(data))

    def leave(self, tensor: Tensor) -> None:
        """Stop guarding one tensor, and restore its class and data."""
        _, kind, data = self._before.pop(id(tensor))
        if kind in (Tensor, nn.Parameter):
            with without_subclass_overrides():
                _set(tensor, "data", data)
        _set(tensor, "__class__", kind)

    def lower(self) -> None:
        """Stop guarding all tensors."""
        for tensor, _, _ in list(self._before.values()):
            self.leave(tensor)

    def _guarded(self, kind: type) -> type:
        name, content = (
            kind.__name__,
            {"guard": self, "__module__": kind.__module__},
        )
        content |= {method: _draining_first(method) for method in _DTENSOR_METHODS if hasattr(kind, method)}
        self._classes[kind] = type(kind)(name, (*self._mixins, kind), content)
        return self._classes[kind]


def _draining_first(method: str) -> Callable[..., Any]:
    def call(tensor: Any, *arguments: Any, **named: Any) -> Any:
        tensor.drain_engine()
        return getattr(tensor, method)(*arguments, **named)  # its class has been restored by now

    return call


@functools.cache
def _poison(dtype: torch.dtype, device: torch.device) -> Tensor:
    if dtype.is_floating_point or dtype.is_complex:
        return torch.full((), math.nan, dtype=dtype, device=device)
    return torch.full((), dtype is torch.bool or torch.iinfo(dtype).min, dtype=dtype, device=device)


def _is_metadata_access(function: Any) -> bool:
    name = getattr(function, "__name__", "")
    if name in ("__get__", "__set__"):
        return function.__self__.__name__ not in _DATA_ATTRIBUTES
    return name in _METADATA_METHODS
