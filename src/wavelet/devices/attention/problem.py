"""What both implementations of attention take and return."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from wavelet.devices.attention.dropout import Dropout
from wavelet.devices.attention.ranges import Ranges


class PackedRows(NamedTuple):
    """For each query and each key, with the shape (samples, tokens), its row in a packed tensor; -1 if it has none.

    The ranges must give no keys to a query without a row, and to no query a key without one.
    """

    queries: Tensor
    keys: Tensor


class Problem(NamedTuple):
    """One call of attention, in float32.

    Args:
        query: of shape (samples, heads, queries, key size).
        key, value: of shape (samples, groups, keys, key size or value size). A group serves neighbouring heads.
        mask: None if the ranges say it all. Otherwise it is boolean or additive, and has four dimensions.
        ranges: the keys that each query reads.
        scale: of the scores.
        dropout: of the weights.
        rows: if the query, the key and the value are packed. They then look like one long sample, and so do the output
            and the gradients.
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
        """(samples, heads, queries, keys)."""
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
    """That of a problem, and what its backward needs beside the problem."""

    values: Tensor
    kept: tuple[Tensor, ...] = ()


class Gradients(NamedTuple):
    """Those of a problem's tensors, still separate for each sample and each head of the queries."""

    query: Tensor
    key: Tensor
    value: Tensor
    mask: Tensor | None
