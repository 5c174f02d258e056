"""Private parts of torch that CUDA graphs and packed attention need."""

from collections.abc import Sequence

import torch
from torch import Tensor

from wavelet._utils._torch.copy_on_write import address_of


def unowned(tensor: Tensor) -> Tensor:
    """Return an alias that neither keeps the memory alive nor sets off a copy on write. It has no graph."""
    num_elements = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    num_bytes = num_elements * tensor.element_size() if tensor.numel() else 0
    memory = torch._C._construct_storage_from_data_pointer(address_of(tensor), tensor.device, num_bytes)
    with torch.inference_mode(False):
        return torch.empty(0, dtype=tensor.dtype, device=tensor.device).set_(memory, 0, tensor.shape, tensor.stride())


def release_cublas_workspaces() -> None:
    """Free the workspaces that cuBLAS keeps for each stream. Its next product allocates one again."""
    torch._C._cuda_clearCublasWorkspaces()


def copies_of(tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    """Copy floating-point tensors, with one kernel if they have the same dtype."""
    return torch._foreach_mul(list(tensors), 1) if tensors else ()


def flash_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    starts: Tensor,
    bound: int,
    *,
    dropout_p: float,
    scale: float | None,
    before: int | None,
    after: int | None,
) -> Tensor:
    """Attend within each sequence of rows, on tensors of shape (rows, heads, features).

    ``varlen_attn`` has no dropout, and may choose cuDNN, which makes a plan for each new length.

    Args:
        query, key, value: Adjacent heads of the query may share a head of the others.
        starts: The first row of each sequence, and then the number of rows. A sequence may be empty.
        bound: No sequence may be longer.
        dropout_p, scale: As for ``scaled_dot_product_attention``.
        before, after: How many keys a query reads on each side of its own, or None for all.
    """
    is_causal = after == 0
    has_window = before is not None or after not in (0, None)
    left, right = (-1 if side is None else side for side in (before, after))
    window = {"window_size_left": left, "window_size_right": right} if has_window else {}
    results = torch.ops.aten._flash_attention_forward(
        query, key, value, starts, starts, bound, bound, dropout_p, is_causal, False, scale=scale, **window
    )
    output: Tensor = results[0]
    return output
