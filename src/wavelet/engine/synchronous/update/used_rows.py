"""Updates only the used rows of large embedding tables, with results that are bit-identical to the dense update's.

During the clipping and the step, the optimizer holds a small copy of the used rows in place of the table.

For example, a task has used 2,200 of 250,037 rows. An update then passes once through the weights, for their decay,
where the dense one would read and write the weights, the gradient and both moments. Only if the clipping norm is NaN do
the two differ, since that spoils all weights but the unused rows.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from wavelet._utils._torch.optimizers import has_observed_step
from wavelet._utils._torch.tensors import is_plain_memory, storage_id
from wavelet.devices.zeros import resizable_zeros_like
from wavelet.optimizers import members
from wavelet.optimizers.optimizer_step import FUSED, MOMENTS, is_fused
from wavelet.optimizers.table_rows import few_used_rows, write_step


class UsedRowsOfTable(NamedTuple):
    """The ``rows`` of a ``table`` that have a gradient or a moment, and its place in a ``group`` of an optimizer."""

    table: nn.Parameter
    rows: Tensor
    optimizer: Optimizer
    group: dict[str, Any]
    position: int

    @contextmanager
    def in_place_of_table(self) -> Iterator[None]:
        """Give the optimizer a copy of the used rows in place of the table, and write them back if it has stepped."""
        assert self.table.grad is not None
        copied = nn.Parameter(self._select(self.table.detach()))
        copied.grad = self._select(self.table.grad)
        state = self.optimizer.state[self.table]
        num_steps = float(state.get("step", 0))
        copied_state = {name: self._select(value) if name in MOMENTS else value for name, value in state.items()}
        has_finished = False
        try:
            self.optimizer.state[copied] = copied_state
            self.group["params"][self.position] = copied
            yield
            has_finished = True
        finally:
            self.group["params"][self.position] = self.table
            self.optimizer.state.pop(copied, None)
            # After an error, the counter shows whether the step ran. It cannot decide alone, since it is a float32 and
            # stops growing at 2**24.
            if has_finished or float(copied_state.get("step", 0)) > num_steps:
                self._write_back(copied, copied_state)

    def _select(self, tensor: Tensor) -> Tensor:
        return tensor.index_select(0, self.rows)

    @torch.no_grad()
    def _write_back(self, copied: nn.Parameter, copied_state: dict[str, Any]) -> None:
        assert self.table.grad is not None
        assert copied.grad is not None
        write_step(self.table, self.rows, copied, self.group)
        self.table.grad.index_copy_(0, self.rows, copied.grad)  # ``after_update`` may read the clipped gradient
        state = self.optimizer.state[self.table]
        for name, value in copied_state.items():
            if name not in state:
                state[name] = resizable_zeros_like(self.table) if name in MOMENTS else value
            if name in MOMENTS:
                state[name].index_copy_(0, self.rows, value)


def find_used_rows(optimizer: Optimizer, tables: Sequence[nn.Parameter]) -> list[UsedRowsOfTable]:
    """Return the used rows of each table for which updating only those rows is exact and saves time."""
    if not all(type(member) in FUSED and not has_observed_step(member) for member in members(optimizer)):
        return []
    found = []
    for table in filter(is_plain_memory, tables):
        storage = storage_id(table)  # a head that is tied through ``.data`` would lose its own update of the rows
        places = [
            (member, group, position)
            for member in members(optimizer)
            for group in member.param_groups
            for position, parameter in enumerate(group["params"])
            if is_plain_memory(parameter) and storage_id(parameter) == storage
        ]
        if len(places) != 1 or table.grad is None:
            continue
        member, group, position = places[0]
        if group["params"][position] is not table:
            continue
        if not (group["fused"] or is_fused(member, group)):  # a row's bits could depend on its position
            continue
        state = member.state.get(table, {})
        companions = [table.grad, *(state[name] for name in MOMENTS if name in state)]
        if (rows := few_used_rows(table, companions, group)) is not None:
            found.append(UsedRowsOfTable(table, rows, member, group, position))
    return found
