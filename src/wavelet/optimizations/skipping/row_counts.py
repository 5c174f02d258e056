"""Rounds the number of packed rows up to one of a few, wherever torch compiles code for each shape of a product.

Nearly every batch has a new number of real tokens. On a processor with bf16 units, each would cost the time and the
memory of a compilation for every shape of weight, in the forward and twice in the backward.

1. The added rows repeat the last real row, so they change no maximum or minimum by which a layer may quantize.
2. They exist only within one layer, whose result is cut back to the real rows. Their gradient is therefore zero.

For example, 391 tokens pass a linear layer as 416 rows, as do all numbers from 385 on.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch import processor
from wavelet._utils._torch.processor import HALVES
from wavelet.optimizations.ledger import Ledger

ADDED_OPERATORS = frozenset({"CatBackward0"})
"""The kinds of autograd node that the added rows bring, apart from views and casts."""
_BYTES_PER_SHAPE = 1.2 * 2**20
"""The memory that oneDNN keeps for each shape of a product, on a Xeon with AMX."""
_MAX_SHAPES = 1024
"""The default capacity of oneDNN's cache."""
_PRODUCTS_PER_LAYER = 3
"""The forward, and the gradients of the input and of the weight."""


class Steps(NamedTuple):
    """The permitted numbers of rows: multiples of ``least``, and at most ``per_doubling`` between two powers of two."""

    least: int
    per_doubling: int

    def rounded(self, count: int) -> int:
        """Return the first permitted number from ``count`` on."""
        power_of_two_below = 1 << max(0, count.bit_length() - 1)
        step = max(self.least, power_of_two_below // self.per_doubling)
        return math.ceil(count / step) * step

    def worst_case(self, count: int) -> int:
        """Return a permitted number that adds as large a share as rounding adds to any number from ``count`` on."""
        return self.rounded(count + max(self.least, math.ceil(count / self.per_doubling)))

    def num_up_to(self, count: int) -> int:
        """Return how many permitted numbers there are up to ``count``."""
        num_permitted, permitted = 0, self.least
        while permitted <= count:
            num_permitted += 1
            permitted = self.rounded(permitted + 1)
        return num_permitted


_FINE = Steps(least=16, per_doubling=8)
"""These add about 4% of work. A tile of AMX has 16 rows, so a finer step would save nothing."""
_COARSE = Steps(least=32, per_doubling=4)
"""Under a tight budget, half of the compiled code is worth twice the added work."""


def are_rounded(rows: Tensor) -> bool:
    """Whether torch would now compile code for each number of rows like these."""
    return rows.device.type == "cpu" and processor.current().compiles_each_shape(_dtype_of_product(rows))


def num_rows_for(ledger: Ledger, rows: Tensor, count: int, weight_shape: tuple[int, ...]) -> int:
    """Return the number to which ``count`` rows like these are rounded up for a weight, which may be ``count``."""
    if not count or not are_rounded(rows):
        return count
    steps = _steps_of(ledger)
    # One measurement stands for batches of other sizes, which may be rounded up by more.
    num_rows = steps.worst_case(count) if ledger.is_measuring else steps.rounded(count)
    ledger.note_rounded_rows(weight_shape, num_rows)
    return num_rows


def extended(rows: Tensor, num_rows: int) -> Tensor:
    """Return a copy of the rows, with the last one repeated up to ``num_rows``."""
    repeated = rows[-1:].detach().expand(num_rows - len(rows), *rows.shape[1:])
    return torch.cat([rows, repeated])


def on_rounded_rows(ledger: Ledger, product: Callable[[Tensor], Tensor], weight: Tensor, rows: Tensor) -> Tensor:
    """Return ``product(rows)`` for one of torch's products with ``weight``, and count the work of any added rows."""
    count = rows.shape[0]
    num_rows = num_rows_for(ledger, rows, count, weight.shape)
    if num_rows == count:
        return product(rows)
    ledger.count_added_rows((num_rows - count) * weight.numel())
    cast = rows.to(_dtype_of_product(rows))  # as autocast would do next, but the copy is then half as large
    return product(extended(cast, num_rows))[:count]


def compiled_bytes(ledger: Ledger) -> int:
    """Return an upper estimate of the code that torch compiles for batches that are no larger than this attempt's."""
    num_shapes = _PRODUCTS_PER_LAYER * sum(map(_steps_of(ledger).num_up_to, ledger.rounded_rows.values()))
    return round(_BYTES_PER_SHAPE * min(num_shapes, _MAX_SHAPES))


def _steps_of(ledger: Ledger) -> Steps:
    return _COARSE if ledger.is_bounded else _FINE


def _dtype_of_product(rows: Tensor) -> torch.dtype:
    is_cast = torch.is_autocast_enabled("cpu") and rows.dtype in (torch.float32, *HALVES)
    return torch.get_autocast_dtype("cpu") if is_cast else rows.dtype
