"""Private parts of tensors."""

from __future__ import annotations

from torch import Tensor


def sparse_parts(tensor: Tensor) -> list[Tensor]:
    """Return the indices and the values of a COO tensor, which need not be coalesced."""
    return [tensor._indices(), tensor._values()]
