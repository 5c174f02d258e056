"""Linear layers in 16 bits, on a processor that has no units for those. TRL turns on bfloat16 by default."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch import processor
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.products.widened import HALVES, WidenedProduct
from wavelet.waves.kernels.interface import Handler, Kernel
from wavelet.waves.kernels.linear_calls import LinearCall
from wavelet.waves.ledger import Ledger
from wavelet.waves.refusal import Feature

MIN_WEIGHTS = 4096
"""A smaller layer does not pay for the Python code around it. An adapter of rank 8 on 512 features does."""


class WidenedProducts(Kernel):
    """Computes the 16-bit linear layers of one forward. Those that skip tokens call `registry.multiply`."""

    feature = Feature.WIDENED_PRODUCTS
    option = "fast_products"
    needs_16_bits = True
    added_operators = frozenset({"WidenedProductBackward"})

    @staticmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        return processor.lacks_16_bit_units()

    def handlers(self) -> dict[Any, Handler]:
        return dict.fromkeys((F.linear, torch.addmm), partial(widened_product, self._ledger))


def widened_product(ledger: Ledger, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor | None:
    """Return the result of ``F.linear``, ``torch.addmm`` or a product of matrices; None to leave the call to torch."""
    call = LinearCall.of(func, args, kwargs) if WidenedProducts.feature in ledger.parts else None
    if call is None:
        return None
    dtype = _dtype_of_product(call)
    if dtype is None or call.weight.numel() < MIN_WEIGHTS or not call.has_layer_shapes():
        return None
    ledger.used.add(WidenedProducts.feature)
    return call.computed_by(WidenedProduct, dtype)


def _dtype_of_product(call: LinearCall) -> torch.dtype | None:
    """Return the 16-bit dtype in which torch would compute a call on a CPU, if it would."""
    is_cast = torch.is_autocast_enabled("cpu")
    dtype = torch.get_autocast_dtype("cpu") if is_cast else call.weight.dtype
    if dtype not in HALVES:
        return None
    operands = [operand for operand in (call.inputs, call.weight, call.bias) if operand is not None]
    accepted = (torch.float32, *HALVES) if is_cast else (dtype,)
    return dtype if all(is_plain_memory(operand) and operand.dtype in accepted for operand in operands) else None
