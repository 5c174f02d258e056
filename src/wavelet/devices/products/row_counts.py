"""The few numbers of rows that products get wherever torch compiles code for each shape."""

import math
from typing import NamedTuple

import torch
from torch import Tensor

from wavelet._utils._torch import processor
from wavelet._utils._torch.processor import HALVES


class Steps(NamedTuple):
    """The permitted numbers of rows: multiples of ``least``, and at most ``per_doubling`` between two powers of two."""

    least: int
    per_doubling: int

    def rounded(self, count: int) -> int:
        """Return the first permitted number from ``count`` on."""
        power_of_two_below = 1 << max(0, count.bit_length() - 1)
        step = max(self.least, power_of_two_below // self.per_doubling)
        return math.ceil(count / step) * step


FINE = Steps(least=16, per_doubling=8)
"""These add about 4% of work. A tile of AMX has 16 rows, so a finer step would save nothing."""


def are_rounded(rows: Tensor) -> bool:
    """Whether torch would now compile code for each number of rows like these."""
    return rows.device.type == "cpu" and processor.current().compiles_each_shape(dtype_of_product(rows))


def extended(rows: Tensor, num_rows: int) -> Tensor:
    """Return a copy of the rows, with the last one repeated up to ``num_rows``."""
    repeated = rows[-1:].detach().expand(num_rows - len(rows), *rows.shape[1:])
    return torch.cat([rows, repeated])


def dtype_of_product(rows: Tensor) -> torch.dtype:
    is_cast = torch.is_autocast_enabled("cpu") and rows.dtype in (torch.float32, *HALVES)
    return torch.get_autocast_dtype("cpu") if is_cast else rows.dtype
