"""Skips padding in linear layers with quantized weights, whose products run in code that Wavelet cannot see into.

1. Such a call is ``F.linear`` with a weight of a tensor subclass, as in torchao. Or it is a custom function or operator
   that takes activations and then a matrix of packed integers, as in bitsandbytes.
2. It runs at once, on all real tokens. Deferring it would take a call without tokens, which unpacks the weight again.
3. That it treats each token by itself is a guess, until the sampled check has confirmed it.

For example, activations of shape (2, 5, 16) have 8 real tokens. The layer gets them as (1, 8, 16).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from wavelet._utils._torch.interception import without_modes
from wavelet.decisions.refusal import Code, Refused
from wavelet.devices.products.row_counts import extended
from wavelet.optimizations.ledger import QUANTIZED, Ledger
from wavelet.optimizations.skipping.row_counts import num_rows_for
from wavelet.optimizations.skipping.rows import ComputedRows, TokenRows


def on_real_tokens(
    ledger: Ledger, layer: Callable[[Tensor], Any], rows: TokenRows, num_dims: int, weight_shape: tuple[int, ...]
) -> TokenRows:
    """Run a layer on the packed rows, given that its input has ``num_dims`` dimensions in the plain loop.

    Raises `Refused` if it does not return a row for each token.

    Args:
        ledger: The record of the current attempt, which counts the layer's multiplications.
        layer: Applies the quantized layer to activations.
        rows: The layer's input, as a matrix with a row for each real token.
        weight_shape: The shape in which the weight is stored.
    """
    ledger.used.add(QUANTIZED)
    with without_modes():
        packed = rows.get(None)
        count = len(packed)
        num_added = num_rows_for(ledger, packed, count, weight_shape) - count
        if num_added:
            packed = extended(packed, count + num_added)
        inputs = packed[None] if num_dims == 3 else packed
    with ledger.not_counting():  # the function may call ``F.linear`` itself
        outputs = layer(inputs)
    with without_modes():
        if not _has_row_for_each(inputs, outputs):
            raise Refused(Code.HIDDEN_CODE, "a function of quantized weights returns no row for each token", QUANTIZED)
        work = inputs.size(-1) * outputs.size(-1)
        ledger.count_added_rows(num_added * work)
        values = outputs.flatten(0, -2)
        return ComputedRows.of_layer(ledger, rows.layout, values[:count] if num_added else values, work)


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
