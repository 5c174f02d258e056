"""Faster dropout for the CPU, where torch draws a double for each element on one thread and keeps the mask as floats.

A mask here follows from one seed, which torch's generator gives, so it can be drawn later and is the same each time.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor

from wavelet._utils._torch.tensors import safe_softmax

_MAX_RATE_ERROR = 1e-3
"""The relative error in the rate up to which 16 bits for each element are enough. 32 bits take twice the drawing."""
_NUM_SEEDS = 2**62
"""Seeds are below this, which fits torch's signed 64-bit integers."""
_WORD_BYTES = 8
"""The size of the raw numbers that NumPy's generator draws."""


class Mask(NamedTuple):
    """The mask of one call of dropout."""

    rate: float
    seed: int

    @classmethod
    def draw(cls, rate: float) -> Mask:
        """Draw the seed of a new mask, which advances torch's generator by one number."""
        return cls(rate, int(torch.randint(_NUM_SEEDS, (), device="cpu")))

    def apply(self, values: Tensor, num_rows: int | None = None, rows: Tensor | None = None) -> Tensor:
        """Zero the dropped elements of ``values``, and scale up the others.

        If ``values`` holds only ``rows`` of a tensor with ``num_rows`` rows, the whole mask is drawn and those rows are
        selected from it. So a row's mask does not depend on which others are computed.
        """
        shape = values.shape if num_rows is None else (num_rows, *values.shape[1:])
        count = math.prod(shape)
        # Each element gets a random integer below `num_levels`, and is dropped if that is among the lowest ones.
        dtype = self._integer_dtype()
        num_levels = 256**dtype.itemsize
        num_dropped = min(num_levels - 1, round(self.rate * num_levels))  # one stays, or the scale would be infinite
        raw_bits = numpy.random.SFC64(self.seed).random_raw(count * dtype.itemsize // _WORD_BYTES + 1)
        # The CPU multiplies by bytes faster than by booleans.
        kept = torch.from_numpy(raw_bits.view(dtype)[:count] >= num_dropped).view(torch.uint8).view(shape)
        masked = values * (kept if rows is None else kept[rows])
        # The scale follows the rounded rate, so that the mean stays the same.
        return masked.mul_(num_levels / (num_levels - num_dropped))

    def _integer_dtype(self) -> numpy.dtype[Any]:
        """Return the smallest integers that express both the rate and its complement closely enough."""
        error_in_16_bits = abs(round(self.rate * 2**16) / 2**16 - self.rate)
        is_close = error_in_16_bits <= _MAX_RATE_ERROR * min(self.rate, 1 - self.rate)
        return numpy.dtype(numpy.uint16 if is_close else numpy.uint32)


def attention(
    draw: Callable[[float], Mask],
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    **others: Any,
) -> Tensor | None:
    """Compute ``scaled_dot_product_attention`` with a mask from ``draw``; None where torch's own must serve."""
    is_plain = query.dtype in (torch.float32, torch.float64) and query.is_cpu and not query.is_nested
    if not is_plain or torch.is_autocast_enabled("cpu"):
        return None
    if not 0 < dropout_p < 1:
        return None
    if any(others.values()):  # an option that is not implemented here, such as grouped queries
        return None
    if attn_mask is not None and (is_causal or type(attn_mask) is not Tensor):
        return None

    if scale is None:
        scale = query.size(-1) ** -0.5
    scores = (query * scale) @ key.transpose(-1, -2)
    if is_causal:
        attn_mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device="cpu").tril()
    has_empty_rows = False
    if attn_mask is not None:
        if attn_mask.dtype == torch.bool:
            attn_mask = torch.zeros_like(attn_mask, dtype=scores.dtype).masked_fill_(~attn_mask, -math.inf)
        has_empty_rows = bool(attn_mask.detach().amax(-1).isneginf().any())
        scores = scores + attn_mask
    mask = draw(dropout_p)
    if has_empty_rows:  # a query that may attend to nothing gets zeros from torch, and NaN from a plain softmax
        return mask.apply(safe_softmax(scores)) @ value
    return mask.apply(scores.softmax(-1)) @ value
