"""Finds the rows of an embedding table that Adam must visit.

Where a row's gradient and moments are zero, Adam leaves the row unchanged, and AdamW only decays its weights. Nothing
is remembered about which rows those are. They are found anew in each update, so any state that was loaded or edited is
respected. That is cheap, since the system maps all memory that was never written to one page of zeros.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import is_plain_memory

LARGE_TABLE = 2**22
"""The elements from which an embedding's used rows are handled apart. At this size, finding and updating 5% of the rows
takes as long as the dense update."""
_MAX_USED = 0.1
"""The largest share of used rows. Copying it costs about as much as the dense update, and twice the share 50% more."""
_NUM_SAMPLED = 256
"""The rows sampled to find out cheaply whether too many are used, as in a table that is also the output layer."""
_VECTOR = 16
"""The most floats in a SIMD vector. Rows must be whole vectors, as the fused kernel may round a remainder otherwise."""


def few_used_rows(table: Tensor, companions: Sequence[Tensor], options: Mapping[str, Any]) -> Tensor | None:
    """Return the rows that Adam's fused kernel must visit, or None if leaving out the others is not exact or is slower.

    ``companions`` are the table's gradient and moments, and ``options`` those of its group.
    """
    if not _only_decays_unused_rows(options):
        return None
    if not all(_has_plain_rows(tensor, table) for tensor in (table, *companions)):
        return None
    sampled = _are_nonzero([tensor[:: max(1, len(table) // _NUM_SAMPLED)] for tensor in companions])
    if sampled.sum() > _MAX_USED * len(sampled):
        return None
    rows = _are_nonzero(companions).nonzero().flatten()
    return rows if len(rows) else None


def write_step(table: Tensor, rows: Tensor, stepped: Tensor, options: Mapping[str, Any]) -> None:
    """Give a table the ``stepped`` values of its used ``rows``, and decay the others."""
    if decay := options["lr"] * options["weight_decay"]:
        table.mul_(1 - decay)
    table.index_copy_(0, rows, stepped)


def _only_decays_unused_rows(options: Mapping[str, Any]) -> bool:
    if options["weight_decay"] and not options.get("decoupled_weight_decay"):  # Adam adds the decay to the gradient
        return False
    if options["eps"] < torch.finfo(torch.float32).tiny:  # zero would be divided by zero
        return False
    return all(isinstance(options[name], (int, float)) for name in ("lr", "weight_decay"))


def _has_plain_rows(tensor: Tensor, table: Tensor) -> bool:
    if not is_plain_memory(tensor) or tensor.dtype != torch.float32 or tensor.shape != table.shape:
        return False
    return tensor.is_contiguous() and tensor.dim() == 2 and tensor.size(1) % _VECTOR == 0


def _are_nonzero(tensors: Sequence[Tensor]) -> Tensor:
    """Return for each row whether any of the tensors has a bit set in it."""
    return torch.stack([tensor.detach().view(torch.uint8).amax(1) for tensor in tensors]).any(0)
