"""Reads, copies and restores a model's buffers and plain attributes."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from types import NoneType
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
        save_buffers(self.values(), values)


def save_buffers(buffers: Values, values: list[Tensor | None]) -> None:
    """Write some buffers into ``values``, in place where they fit."""
    _transfer(values, buffers, values.__setitem__)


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


ABSENT = object()
"""Stands for the value of a missing attribute."""


def is_simple(value: Any) -> bool:
    """Whether a value is a number, a string, None or a tuple of these, which a saved state may hold."""
    return isinstance(value, _SIMPLE) or (type(value) is tuple and all(map(is_simple, value)))


def attributes_of(modules: Sequence[nn.Module]) -> dict[Slot, Any]:
    """Return the attributes that hold simple values."""
    return {
        (index, name): value
        for index, module in enumerate(modules)
        for name, value in vars(module).items()
        if name not in OF_EVERY_MODULE and is_simple(value)
    }


def write(values: Mapping[Slot, Any], modules: Sequence[nn.Module]) -> None:
    """Set attributes of the modules. The value `ABSENT` removes an attribute."""
    for (index, name), value in values.items():
        if value is ABSENT:
            vars(modules[index]).pop(name, None)
        else:
            vars(modules[index])[name] = value


class AssignedAttributes:
    """The plain attributes that forwards are known to assign, such as a count of steps, which a state saves.

    Args:
        modules: Returns the present modules, in the order of ``model.modules()``.
    """

    def __init__(self, modules: Callable[[], Sequence[nn.Module]]) -> None:
        self._modules = modules
        self._names: dict[int, set[str]] = {}  # by the id of the module, since layers come and go

    def add(self, slots: Iterable[Slot]) -> None:
        """Note further attributes."""
        for index, name in slots:
            self._names.setdefault(id(self._modules()[index]), set()).add(name)

    def values(self) -> dict[Slot, Any]:
        """Return the attributes as the next forward will find them."""
        return {
            (index, name): vars(module).get(name, ABSENT)
            for index, module in enumerate(self._modules() if self._names else ())
            for name in sorted(self._names.get(id(module), ()))
        }

    def saved(self) -> list[tuple[int, str, Any]]:
        """Return the attributes as a state holds them."""
        return [(*slot, value) for slot, value in self.values().items() if value is not ABSENT]

    def load(self, saved: Iterable[tuple[int, str, Any]]) -> None:
        """Restore what `saved` returned."""
        values = {(index, name): value for index, name, value in saved}
        self.add(values)
        write(values, self._modules())
