"""Counting the products with weights that skip nothing, so that ``schedule.computed`` is a share of all of them."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.tensors import GROUPED_PRODUCT, base_of
from wavelet.waves.skipping.arguments import operators_named

MATRIX_PRODUCTS = operators_named("matmul", "__matmul__", "mm", "bmm")
"""These multiply activations with each other too, as in attention."""
PRODUCTS = {F.linear, F.conv1d, torch.addmm, torch.einsum, F.multi_head_attention_forward}
PRODUCTS |= {GROUPED_PRODUCT, *MATRIX_PRODUCTS}


def multiplications(func: Any, args: Any, result: Any) -> int:
    """Return those that one of the `PRODUCTS` has made with weights."""
    if func is torch.einsum:
        return _of_einsum(*args)
    if len(args) < 2 or (func in MATRIX_PRODUCTS and not any(map(is_weight, args))):
        return 0
    if func is F.conv1d:  # over a sequence, where it may be a third of the work on audio
        return int(result.numel() * args[1].shape[1:].numel())
    if func is F.multi_head_attention_forward:
        query, key, value = args[:3]
        # The fourth projection is that of the output, which is as large as the query.
        return int((2 * query.numel() + key.numel() + value.numel()) * query.size(-1))
    left = args[1] if func is torch.addmm else args[0]
    return int(result.numel() * left.size(-1))


def _of_einsum(equation: Any, *operands: Any) -> int:
    if not isinstance(equation, str) or len(operands) != 2 or not any(map(is_weight, operands)):
        return 0
    sizes: dict[str, int] = {}
    terms = equation.replace(" ", "").partition("->")[0].split(",")
    for term, operand in zip(terms, operands, strict=True):
        before, _, after = term.partition("...")
        end = operand.dim() - len(after)
        sizes.update(zip(before + after, operand.shape[: len(before)] + operand.shape[end:], strict=True))
        sizes["..."] = max(sizes.get("...", 1), operand.shape[len(before) : end].numel())
    return math.prod(sizes.values())


def is_weight(value: Any) -> bool:
    """Whether a value is a parameter, or a view of one."""
    return isinstance(value, nn.Parameter) or (type(value) is Tensor and isinstance(base_of(value), nn.Parameter))
