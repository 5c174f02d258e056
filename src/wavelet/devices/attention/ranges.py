"""Finding the range of keys that each query reads, from the mask of ``scaled_dot_product_attention``.

Padding on either side, causal masks, sliding windows and packed texts all leave each query one range. For example, the
row ``[0, 1, 1, 0]`` has the range (1, 3). The row ``[1, 0, 1, 0]`` has (0, 3), which is not exact: inside it the mask
is still needed.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy
import torch
from numpy.typing import NDArray
from torch import Tensor

_HIDDEN = -1e30
"""An additive mask up to this hides a key whatever the scores are. A mere -10,000 does not, and counts as a bias."""


class Ranges(NamedTuple):
    """The keys that each query reads.

    Args:
        bounds: of shape (samples, heads, queries, 2), where each of the first three may be 1. They hold a query's first
            key and the one after its last, which are both 0 if it reads none.
        is_exact: whether every key inside them is visible and has no bias, so that the mask is no longer needed.
    """

    bounds: NDArray[numpy.int32]
    is_exact: bool = True

    @classmethod
    def without_mask(cls, num_queries: int, num_keys: int, *, is_causal: bool) -> Ranges:
        """Return those of all keys, or of the keys up to each query's own position."""
        bounds = numpy.zeros((1, 1, num_queries, 2), numpy.int32)
        bounds[..., 1] = numpy.arange(1, num_queries + 1).clip(max=num_keys) if is_causal else num_keys
        return cls(bounds)

    @classmethod
    def of_mask(cls, mask: Tensor) -> Ranges:
        """Read a boolean or additive mask of four dimensions, with a column for each key."""
        distinct = tuple(slice(1) if stride == 0 else slice(None) for stride in mask.stride()[:-1])
        mask = mask.detach()[distinct]  # an expanded mask is read only once
        if mask.dtype == torch.bool:
            return cls._of_visible(mask.numpy())
        values = mask.float().numpy()
        hidden = values <= _HIDDEN
        # A finite number hides a key only beside a larger one. In a row of nothing else, the softmax sees them all.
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
        """Return them with no keys for the queries that are not ``wanted``, which has the shape (samples, queries)."""
        return self._replace(bounds=self.bounds * wanted[:, None, :, None])

    def are_within(self, allowed: NDArray[numpy.bool_]) -> bool:
        """Whether they hold only ``allowed`` keys, which has the shape (samples, keys)."""
        num_others_before = numpy.pad((~allowed).cumsum(1), ((0, 0), (1, 0)))
        at_bounds = num_others_before[numpy.arange(len(allowed))[:, None, None, None], self.bounds]
        return bool((at_bounds[..., 0] == at_bounds[..., 1]).all())

    def mean_size(self) -> float:
        """Return how many keys a query reads on average."""
        return float((self.bounds[..., 1] - self.bounds[..., 0]).mean())
