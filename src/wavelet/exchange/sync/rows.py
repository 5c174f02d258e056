"""Sums an embedding's gradient over the ranks by sending only the rows that some rank has used."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

NUM_COLLECTIVES = 2
MIN_BYTES = 2**20
"""A smaller embedding travels faster in a bucket than in collectives of its own."""


def embeddings_of(model: nn.Module, *, only_sparse: bool = False) -> list[int]:
    """Return the indexes of the parameters to send by rows: sparse embeddings, and large ones that are not tied.

    A GPU sends dense ones whole, since finding their rows would make the host wait. ``only_sparse`` leaves them out on
    any device.
    """
    found, tied = set(), set()
    for module in model.modules():
        for weight in module.parameters(recurse=False):
            if not isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
                # An embedding that shares this weight, as with a tied head, may get a gradient in every row.
                tied.add(id(weight))
            elif weight.dim() == 2 and weight.is_floating_point():
                gains_from_rows = not only_sparse and _is_large(weight)
                if module.sparse or gains_from_rows:
                    found.add(id(weight))
    return [index for index, weight in enumerate(model.parameters()) if id(weight) in found and id(weight) not in tied]


def _is_large(weight: Tensor) -> bool:
    return weight.nbytes >= MIN_BYTES and not weight.is_cuda


@torch.no_grad()
def sum_rows(
    weight: Tensor, gradient: Tensor | None, factor: float, num_ranks: int, summed: Callable[[Tensor], Tensor]
) -> Tensor | None:
    """Return the sum of ``factor * gradient``, which is None, sparse or dense as it would be in one process.

    The rows are read from the gradient and not from the batch, so any other use of the weight is included.
    ``summed`` all-reduces a tensor.
    """
    # One flag per row, then whether there is a gradient, and whether it is dense.
    flags = torch.zeros(len(weight) + 2, dtype=torch.uint8 if num_ranks < 256 else torch.int32, device=weight.device)
    if gradient is not None and gradient.is_sparse:
        gradient = gradient.coalesce()
        flags[gradient.indices()[0]] = flags[-2] = 1
    elif gradient is not None:
        # A row is used if its maximum or its minimum is nonzero. This test needs no temporary of the gradient's size.
        flags[:-2], flags[-2:] = (gradient.amax(1) != 0) | (gradient.amin(1) != 0), 1
    flags = summed(flags)
    rows, (exists, is_dense) = flags[:-2].nonzero()[:, 0], flags[-2:].tolist()
    if gradient is None:
        values = weight.new_zeros(len(rows), weight.size(1))
    else:
        values = gradient.index_select(0, rows).to_dense().mul_(factor)
    values = summed(values)
    if not exists:
        return None
    if not is_dense:
        return torch.sparse_coo_tensor(rows[None], values, weight.shape, is_coalesced=True, check_invariants=False)
    return (torch.zeros_like(weight) if gradient is None else gradient.to_dense()).index_copy_(0, rows, values)
