"""Linear layers with quantized weights, whose products run in code that skipping cannot see into.

1. Such a call is ``F.linear`` with a weight of a tensor subclass, as in torchao. Or it is a custom function or operator
   that takes activations and then a matrix of packed integers, as in bitsandbytes.
2. It runs at once, on all real tokens. Deferring it would take a call without tokens, which unpacks the weight again.
3. That it treats each token by itself is a guess, until the sampled check has confirmed it.

For example, activations of shape (2, 5, 16) have 8 real tokens. The layer gets them as (1, 8, 16).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import base_of, inner_tensors, is_custom_operator
from wavelet.waves.refusal import Code, Refused
from wavelet.waves.skipping.deferred import TokenRows
from wavelet.waves.skipping.ledger import QUANTIZED, Ledger

_PACKED = torch.uint8, torch.int8, torch.int32, torch.float8_e4m3fn, torch.float8_e5m2


def is_quantized_operator(func: Any, args: Any) -> bool:
    """Whether a call that a function mode sees is such a layer."""
    if func is not F.linear:
        return is_custom_operator(func) and has_packed_weight(args)
    if len(args) < 2 or type(args[1]) in (Tensor, nn.Parameter):
        return False
    with without_modes():
        return not args[1].requires_grad and any(part.dtype in _PACKED for part in inner_tensors(args[1]))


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


def on_real_tokens(ledger: Ledger, layer: Callable[[Tensor], Any], rows: TokenRows, num_dims: int) -> TokenRows:
    """Run a layer whose input has ``num_dims`` dimensions in the plain loop. Raises `Refused` if it is none."""
    ledger.used.add(QUANTIZED)
    with without_modes():
        packed = rows.get(None)
        inputs = packed[None] if num_dims == 3 else packed
    with ledger.not_counting():  # the function may call ``F.linear`` itself
        outputs = layer(inputs)
    with without_modes():
        if not _has_row_for_each(inputs, outputs):
            raise Refused(Code.HIDDEN_CODE, "a function of quantized weights returns no row for each token", QUANTIZED)
        work = inputs.size(-1) * outputs.size(-1)
        return TokenRows.of_packed(ledger, rows.layout, outputs.flatten(0, -2), work=work)


def on_all_tokens(ledger: Ledger, layer: Callable[[Tensor], Any], inputs: Tensor) -> Any:
    """Run a layer as the plain loop does, and count its product."""
    with ledger.not_counting():
        outputs = layer(inputs)
    with without_modes():
        if _has_row_for_each(inputs, outputs):
            ledger.count_unskipped(inputs.numel() * outputs.size(-1))
    return outputs


def _has_row_for_each(inputs: Tensor, outputs: Any) -> bool:
    return type(outputs) is Tensor and outputs.shape[:-1] == inputs.shape[:-1]
