"""Recognizing a product with a quantized weight by its arguments."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import base_of, inner_tensors, is_custom_operator

_PACKED = torch.uint8, torch.int8, torch.int32, torch.float8_e4m3fn, torch.float8_e5m2


def is_quantized_operator(func: Any, args: Any) -> bool:
    """Whether a call that a torch function mode sees is a product with a quantized weight."""
    if func is not F.linear:
        return is_custom_operator(func) and has_packed_weight(args)
    if len(args) < 2 or type(args[1]) in (Tensor, nn.Parameter):
        return False
    with without_modes():
        return not args[1].requires_grad and any(part.dtype in _PACKED for part in inner_tensors(args[1]))


def is_of_quantized_module(func: Any) -> bool:
    """Whether an operator is one of those that the modules of ``torch.ao.nn.quantized`` call."""
    return is_custom_operator(func) and str(func).startswith("quantized.")


def has_packed_weight(args: Any) -> bool:
    """Whether the arguments of a custom function or operator begin with activations and a quantized weight."""
    if len(args) < 2 or not all(isinstance(arg, Tensor) for arg in args[:2]):
        return False
    inputs, weight = args[:2]
    with without_modes():
        if weight.dtype not in _PACKED or weight.dim() != 2 or not inputs.is_floating_point() or inputs.dim() < 2:
            return False
        is_parameter = isinstance(weight, nn.Parameter) or isinstance(base_of(weight), nn.Parameter)
        return is_parameter or len(weight) != len(inputs)  # otherwise it may be a mask, or labels
