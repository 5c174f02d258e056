"""A snapshot of modules, from which all that a forward has changed in them can be found and undone.

What is captured:

1. Each attribute and the items of containers, by identity; see `ModuleContents`.
2. The values of all buffers, and of small tensors in plain attributes or in a small container.
3. Of parameters and large tensors only the memory, the number of writes and ``requires_grad``. Copies would cost too
   much, so a write to them is noticed, but cannot be undone.

A tensor that an engine withholds during its update is left out.

For example, after ``self.steps += 1; self.queue[0] = keys`` in ``model.head``, `Snapshot.changes` yields ``head.queue``
and ``head.steps``, and `Snapshot.restore` writes both back.
"""

import sys
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, nn

from wavelet._utils._torch.modules import hook_tables
from wavelet._utils._torch.tensors import storage_id, version_of
from wavelet._utils.attributes import replaced_attributes
from wavelet.model.buffers_and_attributes import ABSENT, OF_EVERY_MODULE, Slot, cloned, is_simple
from wavelet.model.module_contents import CONTAINERS, Change, ModuleContents, Withheld, has_same_items

_GROWN_BY_SETUP = (dict, OrderedDict, list, set)
"""The containers whose growth shows that a forward has set something up, such as hooks or a table."""
_MAX_COPIED_BYTES = 2**20
"""Up to this size a tensor in a plain attribute is copied. Larger ones are usually constant tables."""
_NEVER_REWOUND = frozenset({"forward", *(name for name in OF_EVERY_MODULE if "hook" in name)})
"""The engine itself replaces these during a forward, and has removed its replacements before a recomputation."""


class _CapturedTensor(NamedTuple):
    """A tensor as it was. ``alias`` keeps its memory, and ``values`` is a copy, or None if none was made."""

    name: str
    tensor: Tensor
    alias: Tensor
    storage: int
    version: int
    requires_grad: bool
    values: Tensor | None
    is_buffer: bool

    def has_changed(self, *, by_value: bool) -> bool:
        if version_of(self.tensor) != self.version:
            return True
        if by_value and self.has_other_values():  # a write through ``.data`` leaves the version as it is
            return True
        return self.has_moved() or self.tensor.requires_grad != self.requires_grad

    def has_moved(self) -> bool:
        """Whether ``.data`` was assigned."""
        return storage_id(self.tensor) != self.storage or self.tensor.shape != self.alias.shape

    def has_other_values(self) -> bool:
        if self.values is None or torch.equal(self.alias, self.values):
            return False
        is_still_nan = self.alias.isnan() & self.values.isnan()
        return not bool(((self.alias == self.values) | is_still_nan).all())

    def restore(self) -> None:
        if self.has_moved():
            self.tensor.data = self.alias
        if self.values is not None and self.has_other_values():
            self.alias.copy_(self.values)
        if self.tensor.requires_grad != self.requires_grad and self.tensor.is_leaf:
            self.tensor.requires_grad_(self.requires_grad)


class Snapshot:
    """The state of some modules at the time of construction.

    Args:
        modules: Pairs of path and module, as from ``named_modules``, or the modules' current contents.
        tensors: Whether to capture the state of tensors too. A caller that looks only at attributes passes False.
    """

    def __init__(self, modules: Iterable[tuple[str, nn.Module]] | ModuleContents, *, tensors: bool = True) -> None:
        contents = self._contents = modules if isinstance(modules, ModuleContents) else ModuleContents(modules)
        self._modules = contents.modules
        self._attributes = contents.attributes
        self._copied: list[_CapturedTensor] = []
        self._uncopied: list[_CapturedTensor] = []
        if not tensors:
            return
        for name, buffer in contents.buffers:
            self._capture(name, buffer, copies=True, is_buffer=True)
        for name, tensor in contents.other_tensors:
            self._capture(name, tensor, copies=_is_small(tensor))
        for name, parameter in contents.parameters:
            self._capture(name, parameter, copies=False)

    def changes(self, *, by_value: bool, waits: bool = True) -> Iterator[Change]:
        """Yield what has changed.

        Args:
            by_value: Whether to look at the parameters too, and compare the values of the tensors that were copied.
            waits: False leaves the values on a GPU to `changes_on_gpu`.
        """
        yield from _changed(self._tensors if by_value else self._copied, by_value=by_value, waits=waits)
        yield from self._contents.changes()

    def changed_buffers(self, *, waits: bool) -> Iterator[Change]:
        """Yield the buffers that were written or replaced."""
        buffers = (captured for captured in self._tensors if captured.is_buffer)
        yield from _changed(buffers, by_value=True, waits=waits)
        yield from self._contents.replaced_buffers()

    def restore(self) -> None:
        """Undo the changes. Containers and tensors keep their identity, since other objects may hold them too."""
        self._contents.restore()
        for captured in self._tensors:
            captured.restore()

    @contextmanager
    def rewound(self, *, unfreezes: bool) -> Iterator[None]:
        """Show a recomputation the modules as they were at the snapshot. Its own writes go to copies.

        Args:
            unfreezes: Whether parameters that were frozen since the snapshot are trained again. A recomputation that
                adds to ``.grad`` by itself, as microbatches inside a module do, must leave them frozen, as autograd
                would.
        """
        with ExitStack() as stack:
            for (_, module), attributes in zip(self._modules, self._attributes, strict=True):
                if earlier := self._earlier_attributes(module, attributes):
                    stack.enter_context(replaced_attributes(module, **earlier))
            for captured in self._tensors:
                parameter, was_trained = captured.tensor, captured.requires_grad
                if not isinstance(parameter, nn.Parameter) or parameter.requires_grad == was_trained:
                    continue
                if unfreezes or not was_trained:
                    stack.callback(parameter.requires_grad_, parameter.requires_grad)
                    parameter.requires_grad_(was_trained)
            yield

    def changed_counters(self) -> dict[Slot, Any]:
        """Return the numbers, flags and strings that a forward has changed, each with its earlier value.

        A forward that has also set something up, such as a table or hooks, notes that in a flag or a length, which
        must stay with what it describes. Then only the numbers that have grown by one are returned.
        """
        has_set_up = self._has_grown()
        changes: dict[Slot, tuple[Any, bool]] = {}
        for index, ((_, module), attributes) in enumerate(zip(self._modules, self._attributes, strict=True)):
            for name, value in vars(module).items():
                earlier = attributes.get(name, ABSENT)
                if name in OF_EVERY_MODULE or value is earlier:
                    continue
                if not is_simple(value):
                    has_set_up = True
                elif not (is_simple(earlier) and value == earlier):
                    start = getattr(type(module), name, None) if earlier is ABSENT else earlier
                    changes[index, name] = earlier, _has_counted(start, value)
        return {slot: earlier for slot, (earlier, has_counted) in changes.items() if has_counted or not has_set_up}

    def contents(self) -> dict[Slot, Any]:
        """Return the captured attributes, with an entry for each item of a container and the size of each hook table.

        Two snapshots of equal modules then have equal contents, although their containers and hooks are other objects.
        """
        contents: dict[Slot, Any] = {}
        for index, ((_, module), attributes) in enumerate(zip(self._modules, self._attributes, strict=True)):
            tables = set(map(id, hook_tables(module)))
            for name, value in attributes.items():
                if type(value) not in CONTAINERS:
                    contents[index, name] = value
                    continue
                copy = self._copy_of(value)
                if id(value) in tables:
                    contents[index, name] = sys.intern(f"{len(copy)} hooks")  # so that ``is`` compares it
                    continue
                for position, item in enumerate(copy.values() if isinstance(copy, dict) else copy):
                    contents[index, f"{name}.{position}"] = item
        return contents

    def plain_values(self, kind: Any) -> Iterator[tuple[str, Any]]:
        """Yield the instances of ``kind`` in the captured attributes of the user's, also nested, with their names."""
        for (path, _), attributes in zip(self._modules, self._attributes, strict=True):
            for name, value in attributes.items():
                if name not in OF_EVERY_MODULE:
                    yield from _instances_in(f"{path}.{name}" if path else name, value, kind)

    @property
    def copied(self) -> list[Tensor]:
        """The tensors whose values `restore` brings back."""
        return [captured.tensor for captured in self._copied]

    @property
    def _tensors(self) -> list[_CapturedTensor]:
        return self._copied + self._uncopied

    def _capture(self, name: str, tensor: Tensor, *, copies: bool, is_buffer: bool = False) -> None:
        if isinstance(tensor, Withheld) or tensor.layout != torch.strided or tensor.is_nested:
            return
        alias = tensor.data
        values = alias.clone() if copies and not tensor.is_meta else None
        storage = storage_id(tensor)  # the alias of a quantized weight may have another
        version = version_of(tensor)
        captured = _CapturedTensor(name, tensor, alias, storage, version, tensor.requires_grad, values, is_buffer)
        (self._uncopied if values is None else self._copied).append(captured)

    @cached_property
    def _copies(self) -> dict[int, Any]:
        """The copy of each container and tensor that has one, by the id of the original."""
        tensors = {id(captured.tensor): captured.values for captured in self._copied}
        return tensors | {id(container.live): container.copy for container in self._contents.filled}

    def _copy_of(self, container: Any) -> Any:
        """Return what a container held when it was captured."""
        if id(container) in self._copies:
            return self._copies[id(container)]
        empty = container.copy()
        empty.clear()
        return empty

    def _earlier_tensor(self, tensor: Tensor | None) -> Tensor | None:
        """Return a new tensor with the captured values. A tensor that requires a gradient stays as it is."""
        if tensor is None or tensor.requires_grad:
            return tensor
        return cloned(self._copies.get(id(tensor), tensor))

    def _earlier_attributes(self, module: nn.Module, attributes: dict[str, Any]) -> dict[str, Any]:
        """Return what `rewound` puts into a module: the attributes that have changed, and copies of its tensors."""
        earlier: dict[str, Any] = {}
        for name, value in attributes.items():
            if name in _NEVER_REWOUND:
                continue
            current = vars(module).get(name)
            if type(value) is Tensor and not value.requires_grad and _is_small(value):
                earlier[name] = self._earlier_tensor(value)
            elif type(value) not in CONTAINERS:
                if value is not current:
                    earlier[name] = value
            elif name == "_buffers":
                buffers = {key: self._earlier_tensor(buffer) for key, buffer in self._copy_of(value).items()}
                if not has_same_items(current, buffers):
                    earlier[name] = buffers
            elif not has_same_items(current, copy := self._copy_of(value)):
                is_sharded = name == "_parameters" and any(hasattr(item, "device_mesh") for item in copy.values())
                if not is_sharded:  # otherwise FSDP has put the gathered weights there
                    earlier[name] = copy.copy()
        return earlier

    def _has_grown(self) -> bool:
        """Whether the modules hold another number of children, hooks and items in lists and dicts."""
        before = after = 0
        for (_, module), attributes in zip(self._modules, self._attributes, strict=True):
            before += sum(len(self._copy_of(value)) for value in attributes.values() if type(value) in _GROWN_BY_SETUP)
            after += sum(len(value) for value in vars(module).values() if type(value) in _GROWN_BY_SETUP)
        return before != after


def _changed(tensors: Iterable[_CapturedTensor], *, by_value: bool, waits: bool) -> Iterator[Change]:
    for captured in tensors:
        if captured.has_changed(by_value=by_value and (waits or not captured.alias.is_cuda)):
            yield Change(captured.name, captured.is_buffer)


def _has_counted(earlier: Any, value: Any) -> bool:
    is_number = isinstance(earlier, (int, float, numpy.number)) and type(earlier) is not bool
    return is_number and bool(value == earlier + 1)


def _is_small(tensor: Tensor) -> bool:
    return tensor.numel() * tensor.element_size() <= _MAX_COPIED_BYTES


def _instances_in(name: str, value: Any, kind: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, kind):
        yield name, value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _instances_in(f"{name}[{key}]", item, kind)
    elif isinstance(value, (list, tuple)):
        for index, item in enumerate(value):
            yield from _instances_in(f"{name}[{index}]", item, kind)
