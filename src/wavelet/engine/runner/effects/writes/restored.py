"""Tells whether a write to an object would be undone, by a `LossState` or by the `Snapshot` of a module."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable
from types import CellType, FunctionType
from typing import Any

from torch import nn

from wavelet._utils._torch.modules import buffer_table, parameter_table
from wavelet.model import module_contents
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state import places
from wavelet.safety.state.loss_state import large_arrays_in
from wavelet.safety.state.reach import Reach
from wavelet.safety.state.user_code import AttributeNames


class Restored:
    """The state that is put back after a call that does not count.

    Attributes:
        modules: The model's modules and the other reached ones, with their children, by their ids.
    """

    def __init__(self, reach: Reach, tree: ModuleTree) -> None:
        self._reach = reach
        self.modules = dict(tree.by_id)
        for _, value in reach.values:
            if issubclass(type(value), nn.Module) and id(value) not in self.modules:
                self.modules.update((id(module), module) for module in value.modules())
        self._assigned: dict[int, list[AttributeNames]] = defaultdict(list)
        for owner in reach.owners:
            self._assigned[id(owner.value)].append(owner.assigned)
        self._globals = {(id(variables), name) for name, variables in reach.global_names}
        self._cells = {id(cell) for _, cell in reach.cells}
        self._contents = self._ids_with_contents()
        shards = (shard for _, group in reach.shards for shard in group)
        self._ends = {*(id(container) for _, container in reach.large_containers), *map(id, shards)}

    def has_contents(self, value: Any) -> bool:
        """Whether a container gets its items back, an array or a tensor its values, or a generator its state."""
        return id(value) in self._contents

    def has_end(self, value: Any) -> bool:
        """Whether a list or a deque loses what was appended."""
        is_bounded = issubclass(type(value), deque) and value.maxlen is not None  # it would drop its first items
        is_sequence = issubclass(type(value), (list, deque)) and not is_bounded
        return self.has_contents(value) or (is_sequence and id(value) in self._ends)

    def has_attribute(self, owner: Any, name: str) -> bool:
        """Whether an attribute gets its earlier object back."""
        return id(owner) in self.modules or any(names.among({name}) for names in self._assigned.get(id(owner), ()))

    def has_global(self, variables: dict[str, Any], name: str) -> bool:
        """Whether a global variable gets its earlier object back."""
        return (id(variables), name) in self._globals

    def has_cell(self, cell: CellType) -> bool:
        """Whether a closure's variable gets its earlier object back."""
        return id(cell) in self._cells

    def will_search(self, owner: Any, name: str) -> bool:
        """Whether `Reach` will find the object that an attribute may get later, so that a new search begins."""
        return id(owner) in self.modules or self._reach.follows(owner, name)

    def _ids_with_contents(self) -> set[int]:
        large = {name for name, _ in large_arrays_in(self._reach)}
        ids = {id(container) for _, container in self._reach.containers}
        for name, value in self._reach.values:
            is_copied_array = places.is_array(value) and name.partition("[")[0] not in large
            if is_copied_array or places.is_plain_tensor(value) or places.of_generator(name, value):
                ids.add(id(value))
        for module in self.modules.values():
            attributes = vars(module)
            ids.add(id(attributes))
            ids.update(id(value) for value in attributes.values() if type(value) in module_contents.CONTAINERS)
            ids.update(map(id, (*parameter_table(module).values(), *buffer_table(module).values())))
        return ids


def outline_of(reach: Reach) -> Hashable:
    """Return a cheap summary that changes when a step gets other code, or its state meets another limit."""
    kinds = frozenset(type(value) for _, value in reach.values)
    functions = frozenset(value.__code__ for _, value in reach.values if type(value) is FunctionType)
    beyond = (*reach.shards, *reach.left_out, *reach.unrestored, *large_arrays_in(reach))
    limits = frozenset(name.partition("[")[0] for name, _ in beyond)
    return kinds, limits, functions
