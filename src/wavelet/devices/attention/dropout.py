"""The dropout of attention's weights. Each one's fate is a hash of a seed and its position, so no mask is kept.

Every query and every key of every head has a random tag, and a weight's random number mixes the two tags that meet in
it. ``attention.cpp`` computes the same numbers, so a run does not depend on whether there is a compiler.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy
from numpy.typing import NDArray

_NUM_LEVELS = 2**32
"""A weight's random number is below this."""

Tags = NDArray[numpy.uint32]


class Dropout(NamedTuple):
    """The dropout of one call, with a rate below 1."""

    rate: float = 0.0
    seed: int = 0

    @property
    def drop_below(self) -> int:
        """The random number from which a weight is kept."""
        return int(self.rate * _NUM_LEVELS)

    @property
    def gain(self) -> float:
        """The factor of the kept weights, with which the mean stays the same."""
        return _NUM_LEVELS / (_NUM_LEVELS - self.drop_below)

    def tags(self, scores_shape: tuple[int, int, int, int]) -> tuple[Tags, Tags]:
        """Return those of the queries and of the keys, each of shape (samples, heads, tokens), by SplitMix64."""
        num_samples, num_heads, num_queries, num_keys = scores_shape
        count = num_samples * num_heads * (num_queries + num_keys)
        bits = numpy.arange(1, count + 1, dtype=numpy.uint64) * numpy.uint64(0x9E3779B97F4A7C15)
        bits += numpy.uint64(self.seed)
        bits = (bits ^ (bits >> 30)) * numpy.uint64(0xBF58476D1CE4E5B9)
        bits = (bits ^ (bits >> 27)) * numpy.uint64(0x94D049BB133111EB)
        tags = (bits >> 32).astype(numpy.uint32).reshape(num_samples, num_heads, -1)
        return tags[..., :num_queries], tags[..., num_queries:]

    def kept(self, query_tags: Tags, key_tags: Tags) -> NDArray[numpy.bool_]:
        """Return which weights stay, of shape (..., queries, keys). The multipliers are those of MurmurHash3."""
        bits = query_tags[..., :, None] ^ key_tags[..., None, :]
        bits *= numpy.uint32(0x85EBCA6B)
        bits ^= bits >> 16
        bits *= numpy.uint32(0xC2B2AE35)
        return bits >= self.drop_below
