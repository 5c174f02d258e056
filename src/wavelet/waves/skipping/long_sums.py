"""Keeping a sum over the vocabulary as accurate for a few selected tokens as it is for a whole batch.

With fewer than four rows for each thread, MKL adds the terms of a product one after the other, and loses the small
ones. Over 49,152 classes its relative error is then 8e-5 in place of 4e-7. So the last row is repeated until there are
enough. That costs little, since such a product spends its time reading the weight.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

MIN_TERMS = 8192
"""A shorter sum stays well within the checks' tolerance, however it is added."""
MIN_ROWS = 32
"""Enough for eight threads, and for the fast product, whose order of adding does not depend on the rows."""


def with_enough_rows(product: Callable[[Tensor], Tensor], rows: Tensor, num_terms: int) -> Tensor:
    """Return ``product(rows)``, given the length of the sums in that product or in its backward."""
    if num_terms < MIN_TERMS or not rows.is_cpu or not 0 < len(rows) < MIN_ROWS:
        return product(rows)
    numbers = torch.arange(MIN_ROWS, device="cpu")
    repeated = rows.index_select(0, numbers.clamp(max=len(rows) - 1))
    return product(repeated).index_select(0, numbers[: len(rows)])
