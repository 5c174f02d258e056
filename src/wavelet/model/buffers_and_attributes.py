"""Reads, copies and restores a model's buffers and plain attributes, of which every replica has its own.

What the user changes in the model reaches each wave before its next forward. What a forward changes, such as running
statistics or a counter of steps, passes to the next forward, as both run in the same thread.
"""

import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from functools import partial
from types import BuiltinFunctionType, FunctionType, NoneType
from typing import Any

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.modules import buffer_table
from wavelet.devices.gradients import copy_all

Values = Sequence[Tensor | None]


class BufferSlots:
    """The places where a model holds its buffers, tied ones once, in the order of ``model.modules()``.

    A forward may write a buffer in place, or put another tensor (of another shape, even) in its place.
    """

    def __init__(self, model: nn.Module) -> None:
        seen: set[int] = set()
        self._slots: list[tuple[dict[str, Tensor | None], str]] = []
        for module in model.modules():
            for name, buffer in buffer_table(module).items():
                if buffer is None or id(buffer) not in seen:
                    seen.add(id(buffer))
                    self._slots.append((buffer_table(module), name))

    def __len__(self) -> int:
        return len(self._slots)

    def values(self) -> list[Tensor | None]:
        """The buffers as they are now, not copied."""
        return [holder[name] for holder, name in self._slots]

    def holders(self) -> list[int]:
        """For each buffer the ``id`` of its module's ``_buffers``."""
        return [id(holder) for holder, _ in self._slots]

    def put(self, index: int, value: Tensor | None) -> None:
        """Put another tensor in the place of a buffer."""
        holder, name = self._slots[index]
        holder[name] = value

    def clone(self) -> list[Tensor | None]:
        """Copies of the buffers, without history."""
        return [None if value is None else value.detach().clone() for value in self.values()]

    def numbers(self) -> dict[int, Tensor]:
        """Copies of the one-element buffers, which may count batches, by index.

        BatchNorm's counter is left out, since it counts what the running means have seen.
        """
        return {
            index: value.detach().clone()
            for index, (value, (_, name)) in enumerate(zip(self.values(), self._slots, strict=True))
            if value is not None and value.numel() == 1 and value.dtype != torch.bool and name != "num_batches_tracked"
        }

    def load(self, values: Values) -> None:
        """Write ``values`` into the buffers, in place where they fit."""
        _transfer(self.values(), values, self.put)

    def save(self, values: list[Tensor | None]) -> None:
        """Write the buffers into ``values``, in place where they fit."""
        _transfer(values, self.values(), values.__setitem__)


@torch.no_grad()
def _transfer(targets: Values, sources: Values, put: Callable[[int, Tensor | None], None]) -> None:
    written: list[Tensor] = []
    read: list[Tensor] = []
    for index, (old, new) in enumerate(zip(targets, sources, strict=True)):
        if old is not None and new is not None and fits(old, new):
            written.append(old)
            read.append(new)
        elif old is not new:
            put(index, cloned(new))
    copy_all(written, read)


def cloned(value: Tensor | None) -> Tensor | None:
    """Return a detached copy of a buffer. A sparse buffer, such as a graph's adjacency, is only detached."""
    return None if value is None else value.detach().clone() if value.layout == torch.strided else value.detach()


def fits(old: Tensor, new: Tensor) -> bool:
    """Whether ``new`` can be written into ``old``."""
    return (
        old.layout == new.layout == torch.strided  # a sparse one is shared and not copied
        and old.shape == new.shape
        and old.dtype == new.dtype
        and old.device == new.device
        and not old.requires_grad
        and not (0 in old.stride() and old.numel() > 1)  # an expanded tensor cannot be written in place
    )


Slot = tuple[int, str]
"""A module's number in ``model.modules()``, and the name of its attribute."""

OF_EVERY_MODULE = frozenset(vars(nn.Module()))
_SIMPLE = (bool, int, float, str, NoneType, numpy.generic)
_SHARED = (Enum, FunctionType, BuiltinFunctionType, partial)


ABSENT = object()
"""Stands for the value of a missing attribute."""


def is_simple(value: Any) -> bool:
    """Whether a value is a number, a string, None or a tuple of these, which a saved state may hold."""
    return isinstance(value, _SIMPLE) or (type(value) is tuple and all(map(is_simple, value)))


def _is_shared(value: Any) -> bool:
    return isinstance(value, _SHARED) or is_simple(value)


def attributes_of(modules: Sequence[nn.Module]) -> dict[Slot, Any]:
    """Return the attributes that all replicas may share: simple values, enums and functions."""
    return {
        (index, name): value
        for index, module in enumerate(modules)
        for name, value in vars(module).items()
        if name not in OF_EVERY_MODULE and _is_shared(value)
    }


def write(values: Mapping[Slot, Any], modules: Sequence[nn.Module]) -> None:
    """Set attributes of the modules. The value `ABSENT` removes an attribute."""
    for (index, name), value in values.items():
        if value is ABSENT:
            vars(modules[index]).pop(name, None)
        else:
            vars(modules[index])[name] = value


class Attributes:
    """Tracks the plain attributes of the user's modules.

    An attribute that the user assigns is collected in ``changed``, to be written to the replicas. An attribute that the
    forward assigns, such as a counter of steps, is *passed on*: it is copied from the replica to the user's modules
    after each forward, and so reaches the next forward on any replica.

    Args:
        modules: The user's modules, in the order of ``model.modules()``.
    """

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        self._modules = modules
        self._seen: list[Any]
        self._set_slots(attributes_of(modules))
        self._num_attributes = self._count()
        self._passed_on: list[Slot] = []
        self.changed: dict[Slot, Any] = {}
        """The attributes that the user has changed, with their new values."""
        self.num_changes = 0

    def look(self) -> None:
        """Note what the user has changed since the last look."""
        now = self._read()
        if any(map(operator.is_not, now, self._seen)):
            changed = zip(self._slots, self._seen, now, strict=True)
            # A tensor put there later would be shared.
            self.changed |= {slot: new for slot, old, new in changed if new is not old and _is_shared(new)}
            self._seen = now
            self.num_changes += 1

    def look_for_new(self) -> None:
        """Also track the attributes added since the model was copied, as by ``gradient_checkpointing_enable()``."""
        if self._count() != self._num_attributes:
            self._num_attributes = self._count()
            new = attributes_of(self._modules).keys() - {*self._slots, *self._passed_on}
            seen = self._seen
            self._set_slots([*self._slots, *sorted(new)])
            self._seen = [*seen, *[None] * len(new)]

    def pass_on(self, slots: Iterable[Slot]) -> None:
        """From now on, carry these attributes over from each forward to the next."""
        self._passed_on = sorted({*self._passed_on, *slots})
        self._set_slots(slot for slot in self._slots if slot not in self._passed_on)

    def passed_on(self) -> dict[Slot, Any]:
        """Return the carried-over attributes, as the next forward will find them."""
        return {(index, name): vars(self._modules[index]).get(name, ABSENT) for index, name in self._passed_on}

    def left_by(self, modules: Sequence[nn.Module]) -> None:
        """After a forward in a replica's ``modules``, copy the carried-over attributes to the user's modules."""
        left = {(index, name): vars(modules[index]).get(name, ABSENT) for index, name in self._passed_on}
        write(left, self._modules)

    def load(self, passed_on: dict[Slot, Any]) -> None:
        """Restore what `passed_on` returned."""
        self.pass_on(passed_on)
        write(passed_on, self._modules)

    def _set_slots(self, slots: Iterable[Slot]) -> None:
        self._slots = list(slots)
        self._places = [(vars(self._modules[index]), name) for index, name in self._slots]  # read before each forward
        self._seen = self._read()

    def _read(self) -> list[Any]:
        return [holder.get(name) for holder, name in self._places]

    def _count(self) -> int:
        return sum(map(len, map(vars, self._modules)))
