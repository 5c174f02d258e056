"""Attention in torch's operators with the fast dropout, for the calls that the attention kernel does not take."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.tensors import safe_softmax
from wavelet.devices.dropout import Mask


def attention(
    draw: Callable[[float], Mask],
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    **others: Any,
) -> Tensor | None:
    """Compute ``scaled_dot_product_attention`` with a mask from ``draw``; None where torch's own must serve."""
    is_plain = query.dtype in (torch.float32, torch.float64) and query.is_cpu and not query.is_nested
    if not is_plain or torch.is_autocast_enabled("cpu"):
        return None
    if not 0 < dropout_p < 1:
        return None
    if any(others.values()):  # an option that is not implemented here, such as grouped queries
        return None
    if attn_mask is not None and (is_causal or type(attn_mask) is not Tensor):
        return None

    if scale is None:
        scale = query.size(-1) ** -0.5
    scores = (query * scale) @ key.transpose(-1, -2)
    if is_causal:
        attn_mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device="cpu").tril()
    has_empty_rows = False
    if attn_mask is not None:
        if attn_mask.dtype == torch.bool:
            attn_mask = torch.zeros_like(attn_mask, dtype=scores.dtype).masked_fill_(~attn_mask, -math.inf)
        has_empty_rows = bool(attn_mask.detach().amax(-1).isneginf().any())
        scores = scores + attn_mask
    mask = draw(dropout_p)
    if has_empty_rows:  # a query that may attend to nothing gets zeros from torch, and NaN from a plain softmax
        return mask.apply(safe_softmax(scores)) @ value
    return mask.apply(scores.softmax(-1)) @ value
