"""What both implementations of attention take and return."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from wavelet.devices.attention.dropout import Dropout
from wavelet.devices.attention.ranges import Ranges


class Problem(NamedTuple):
    """One call of attention, in float32.

    Args:
        query: of shape (samples, heads, queries, key size).
        key, value: of shape (samples, groups, keys, key size or value size). A group serves neighbouring heads.
        mask: None if the ranges say it all. Otherwise it is boolean or additive, and has four dimensions.
        ranges: the keys that each query reads.
        scale: of the scores.
        dropout: of the weights.
    """

    query: Tensor
    key: Tensor
    value: Tensor
    mask: Tensor | None
    ranges: Ranges
    scale: float
    dropout: Dropout

    @property
    def scores_shape(self) -> tuple[int, int, int, int]:
        """(samples, heads, queries, keys)."""
        num_samples, num_heads, num_queries, _ = self.query.shape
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


class Gradients(NamedTuple):
    """Those of a problem's tensors, still separate for each sample and each head of the queries."""

    query: Tensor
    key: Tensor
    value: Tensor
    mask: Tensor | None
