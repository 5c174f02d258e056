"""The inputs and outputs that the C++ and the plain torch implementations of attention share."""

from typing import Any, NamedTuple

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor

_HIDDEN = -1e30
"""An additive mask value at or below this hides a key whatever the scores are. A mere -10,000 counts as a bias."""
_NUM_LEVELS = 2**32
"""The exclusive upper bound of the random number that dropout draws for each attention weight."""

Tags = NDArray[numpy.uint32]


class Ranges(NamedTuple):
    """The keys that each query reads.

    Padding on either side, causal masks, sliding windows and packed texts all leave each query one range. For example,
    the row ``[0, 1, 1, 0]`` has the range (1, 3). The row ``[1, 0, 1, 0]`` has (0, 3), which is not exact: inside it
    the mask is still needed.

    Args:
        bounds: Each query's first key and the one after its last, which are both 0 if it reads none. The shape is
            (samples, heads, queries, 2), where each of the first three sizes may be 1.
        is_exact: Whether every key inside the bounds is visible and has no bias, so that the mask is not needed.
    """

    bounds: NDArray[numpy.int32]
    is_exact: bool = True

    @classmethod
    def without_mask(cls, num_queries: int, num_keys: int, *, is_causal: bool) -> Ranges:
        """Return ranges that cover all keys or, if ``is_causal``, the keys up to each query's own position."""
        bounds = numpy.zeros((1, 1, num_queries, 2), numpy.int32)
        bounds[..., 1] = numpy.arange(1, num_queries + 1).clip(max=num_keys) if is_causal else num_keys
        return cls(bounds)

    @classmethod
    def of_mask(cls, mask: Tensor) -> Ranges:
        """Return the ranges of a boolean or additive mask that has four dimensions and a column for each key."""
        distinct = tuple(slice(1) if stride == 0 else slice(None) for stride in mask.stride()[:-1])
        mask = mask.detach()[distinct]  # an expanded mask is read only once
        if mask.dtype == torch.bool:
            return cls._of_visible(mask.numpy())
        values = mask.float().numpy()
        hidden = values <= _HIDDEN
        # A finite mask value hides a key only if its row has a larger value. Otherwise the softmax still sees the key.
        is_blind = hidden.all(-1)
        hidden[is_blind] = numpy.isneginf(values[is_blind])
        ranges = cls._of_visible(~hidden)
        has_bias = not (hidden | (values == 0)).all()
        return cls(ranges.bounds, ranges.is_exact and not has_bias)

    @classmethod
    def _of_visible(cls, visible: NDArray[Any]) -> Ranges:
        reads_keys = visible.any(-1)
        begins = visible.argmax(-1)
        ends = (visible.shape[-1] - visible[..., ::-1].argmax(-1)) * reads_keys
        has_holes = numpy.count_nonzero(visible) < (ends - begins).sum()
        return cls(numpy.stack([begins, ends], -1).astype(numpy.int32), not has_holes)

    def only_for(self, wanted: NDArray[numpy.bool_]) -> Ranges:
        """Return a copy with empty ranges for the queries outside ``wanted``, a mask of shape (samples, queries)."""
        return self._replace(bounds=self.bounds * wanted[:, None, :, None])

    def are_within(self, allowed: NDArray[numpy.bool_]) -> bool:
        """Whether the ranges cover only keys in ``allowed``, a mask of shape (samples, keys)."""
        num_others_before = numpy.pad((~allowed).cumsum(1), ((0, 0), (1, 0)))
        at_bounds = num_others_before[numpy.arange(len(allowed))[:, None, None, None], self.bounds]
        return bool((at_bounds[..., 0] == at_bounds[..., 1]).all())

    def mean_size(self) -> float:
        """Return how many keys a query reads on average."""
        return float((self.bounds[..., 1] - self.bounds[..., 0]).mean())


class Dropout(NamedTuple):
    """Dropout of attention weights, at a rate below 1. A hash decides which are dropped, so no mask is stored.

    Every query and every key of every head has a random tag, and a weight's random number mixes the two tags that meet
    in it. ``attention.cpp`` computes the same numbers, so a run does not depend on whether there is a compiler.
    """

    rate: float = 0.0
    seed: int = 0

    @property
    def drop_below(self) -> int:
        """The threshold for an attention weight's random number, below which the weight is dropped."""
        return int(self.rate * _NUM_LEVELS)

    @property
    def gain(self) -> float:
        """The factor by which the kept weights are scaled, so that their expected value stays the same."""
        return _NUM_LEVELS / (_NUM_LEVELS - self.drop_below)

    def tags(self, scores_shape: tuple[int, int, int, int]) -> tuple[Tags, Tags]:
        """Return the SplitMix64 tags of the queries and of the keys, each of shape (samples, heads, tokens)."""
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


class PackedRows(NamedTuple):
    """The row of each query and each key in a packed tensor, or -1 for none. Both have the shape (samples, tokens).

    A query without a row must have an empty range, and no range may cover a key without a row.
    """

    queries: Tensor
    keys: Tensor


class Problem(NamedTuple):
    """The inputs of one attention call, in float32.

    Args:
        query: A tensor of shape (samples, heads, queries, key size).
        key, value: Tensors of shape (samples, groups, keys, key size or value size). Adjacent heads share a group.
        mask: A boolean or additive mask with four dimensions, or None if the ranges describe the mask exactly.
        ranges: The keys that each query reads.
        scale: The factor by which the scores are multiplied before the softmax.
        dropout: The dropout that is applied to the attention weights.
        rows: Each token's row if the query, the key and the value are packed, or None. Packed tensors look like one
            long sample, and so do the output and the gradients.
    """

    query: Tensor
    key: Tensor
    value: Tensor
    mask: Tensor | None
    ranges: Ranges
    scale: float
    dropout: Dropout
    rows: PackedRows | None = None

    @property
    def scores_shape(self) -> tuple[int, int, int, int]:
        """The shape of the attention scores: (samples, heads, queries, keys)."""
        num_samples, num_heads, num_queries, _ = self.query.shape
        if self.rows is not None:
            num_samples, num_queries = self.rows.queries.shape
            return num_samples, num_heads, num_queries, self.rows.keys.size(1)
        return num_samples, num_heads, num_queries, self.key.size(2)

    def empty_for_heads(self, like: Tensor, size: int) -> Tensor:
        """Return a tensor with ``size`` features for each head and each token of ``like``, in the same memory order.

        Models mostly keep a token's heads together, and then merge them again without a copy.
        """
        num_samples, num_heads, _, _ = self.query.shape
        num_tokens = like.size(2)
        has_heads_together = like.stride(1) < like.stride(2)
        inner_strides = (size, num_heads * size) if has_heads_together else (num_tokens * size, size)
        strides = num_heads * num_tokens * size, *inner_strides, 1
        return like.new_empty_strided((num_samples, num_heads, num_tokens, size), strides, dtype=torch.float32)


class Output(NamedTuple):
    """The result of attention, and the tensors that the backward needs in addition to the `Problem`."""

    values: Tensor
    kept: tuple[Tensor, ...] = ()


class Gradients(NamedTuple):
    """The gradients of a `Problem`'s tensors, not yet summed over the samples or query heads that share a tensor."""

    query: Tensor
    key: Tensor
    value: Tensor
    mask: Tensor | None
