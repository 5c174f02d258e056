"""Faster dropout for the CPU, where torch draws a double for each element on one thread and keeps the mask as floats.

A mask here follows from one seed, which torch's generator gives, so it can be drawn later and is the same each time.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor

_MAX_RATE_ERROR = 1e-3
"""The relative error in the rate up to which 16 bits for each element are enough. 32 bits take twice the drawing."""
_NUM_SEEDS = 2**62
"""Seeds are below this, which fits torch's signed 64-bit integers."""
_WORD_BYTES = 8
"""The size of the raw numbers that NumPy's generator draws."""


def draw_seed(generator: torch.Generator | None = None) -> int:
    """Draw the seed of a mask, which advances the generator, by default torch's, by one number."""
    return int(torch.randint(_NUM_SEEDS, (), device="cpu", generator=generator))


class Mask(NamedTuple):
    """The mask of one call of dropout."""

    rate: float
    seed: int

    @classmethod
    def draw(cls, rate: float) -> Mask:
        """Draw a new mask from torch's generator."""
        return cls(rate, draw_seed())

    def apply(self, values: Tensor) -> Tensor:
        """Zero the dropped elements of ``values``, and scale up the others."""
        return (values * self.kept(values.shape)).mul_(self.gain)

    def kept(self, shape: Sequence[int]) -> Tensor:
        """Return 1 for each kept element and 0 for the others, as bytes, by which the CPU multiplies fastest."""
        count = math.prod(shape)
        # Each element gets a random integer, and is dropped if that is among the lowest ones.
        dtype = self._integer_dtype()
        raw_bits = numpy.random.SFC64(self.seed).random_raw(count * dtype.itemsize // _WORD_BYTES + 1)
        _, num_dropped = self._levels()
        is_kept = torch.from_numpy(raw_bits.view(dtype)[:count] >= num_dropped)
        # A backward that reads NumPy's memory may not overlap the next forward.
        return is_kept.view(torch.uint8).view(tuple(shape)).clone()

    @property
    def gain(self) -> float:
        """The factor on the kept elements. It follows the rounded rate, so that the mean stays the same."""
        num_levels, num_dropped = self._levels()
        return num_levels / (num_levels - num_dropped)

    def _levels(self) -> tuple[int, int]:
        """Return how many random integers there are, and how many of them drop an element."""
        num_levels = 256 ** self._integer_dtype().itemsize
        return num_levels, min(num_levels - 1, round(self.rate * num_levels))  # with none left, the gain is infinite

    def _integer_dtype(self) -> numpy.dtype[Any]:
        """Return the smallest integers that express both the rate and its complement closely enough."""
        error_in_16_bits = abs(round(self.rate * 2**16) / 2**16 - self.rate)
        is_close = error_in_16_bits <= _MAX_RATE_ERROR * min(self.rate, 1 - self.rate)
        return numpy.dtype(numpy.uint16 if is_close else numpy.uint32)
