"""Rounds the number of packed rows up to one of a few, wherever torch compiles code for each shape of a product.

Nearly every batch has a new number of real tokens. On a processor with bf16 units, each would cost the time and the
memory of a compilation for every shape of weight, in the forward and twice in the backward.

1. The added rows repeat the last real row, so they change no maximum or minimum by which a layer may quantize.
2. They exist only within one layer, whose result is cut back to the real rows. Their gradient is therefore zero.

For example, 391 tokens pass a linear layer as 416 rows, as do all numbers from 385 on.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from wavelet.devices.products.row_counts import FINE, Steps, are_rounded, dtype_of_product, extended
from wavelet.optimizations.ledger import Ledger

ADDED_OPERATORS = frozenset({"CatBackward0"})
"""The kinds of autograd node that the added rows bring, apart from views and casts."""
_BYTES_PER_SHAPE = 1.2 * 2**20
"""The memory that oneDNN keeps for each shape of a product, on a Xeon with AMX."""
_MAX_SHAPES = 1024
"""The default capacity of oneDNN's cache."""
_PRODUCTS_PER_LAYER = 3
"""The forward, and the gradients of the input and of the weight."""
_COARSE = Steps(least=32, per_doubling=4)
"""Under a tight budget, half of the compiled code is worth twice the added work."""


def num_rows_for(ledger: Ledger, rows: Tensor, count: int, weight_shape: tuple[int, ...]) -> int:
    """Return the number to which ``count`` rows like these are rounded up for a weight, which may be ``count``."""
    if not count or not are_rounded(rows):
        return count
    steps = _steps_of(ledger)
    # One measurement stands for batches of other sizes, which may be rounded up by more.
    num_rows = steps.worst_case(count) if ledger.is_measuring else steps.rounded(count)
    ledger.note_rounded_rows(weight_shape, num_rows)
    return num_rows


def on_rounded_rows(ledger: Ledger, product: Callable[[Tensor], Tensor], weight: Tensor, rows: Tensor) -> Tensor:
    """Return ``product(rows)`` for one of torch's products with ``weight``, and count the work of any added rows."""
    count = rows.shape[0]
    num_rows = num_rows_for(ledger, rows, count, weight.shape)
    if num_rows == count:
        return product(rows)
    ledger.count_added_rows((num_rows - count) * weight.numel())
    cast = rows.to(dtype_of_product(rows))  # as autocast would do next, but the copy is then half as large
    return product(extended(cast, num_rows))[:count]


def compiled_bytes(ledger: Ledger) -> int:
    """Return an upper estimate of the code that torch compiles for batches that are no larger than this attempt's."""
    num_shapes = _PRODUCTS_PER_LAYER * sum(map(_steps_of(ledger).num_up_to, ledger.rounded_rows.values()))
    return round(_BYTES_PER_SHAPE * min(num_shapes, _MAX_SHAPES))


def _steps_of(ledger: Ledger) -> Steps:
    return _COARSE if ledger.is_bounded else FINE
