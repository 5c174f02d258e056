"""Linear layers in 16 bits, on a processor that has no units for those. TRL turns on bfloat16 by default."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch import processor
from wavelet._utils._torch.interception import not_intercepting
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.products.widened import HALVES, WidenedProduct
from wavelet.waves.kernels.interface import Handler, Kernel
from wavelet.waves.ledger import Ledger
from wavelet.waves.refusal import Feature

MIN_WEIGHTS = 4096
"""A smaller layer does not pay for the Python code around it. An adapter of rank 8 on 512 features does."""


class WidenedProducts(Kernel):
    """Computes the 16-bit linear layers of one forward. Those that skip tokens call `widened_product` themselves."""

    feature = Feature.WIDENED_PRODUCTS
    option = "fast_products"
    added_operators = frozenset({"WidenedProductBackward"})

    @staticmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        return processor.lacks_16_bit_units()

    def handlers(self) -> dict[Any, Handler]:
        return dict.fromkeys((F.linear, torch.addmm), partial(widened_product, self._ledger))


def widened_product(ledger: Ledger, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor | None:
    """Return the result of ``F.linear``, ``torch.addmm`` or a product of matrices; None to leave the call to torch."""
    if kwargs or WidenedProducts.feature not in ledger.parts:
        return None
    if func is torch.addmm and len(args) == 3:
        bias, inputs, weight = args
    elif func is not torch.addmm:
        inputs, weight = args[:2]
        bias = args[2] if len(args) > 2 else None
    else:  # the deprecated form, with factors among its arguments
        return None
    dtype = _dtype_of_product([inputs, weight] if bias is None else [inputs, weight, bias])
    if dtype is None or weight.dim() != 2 or weight.numel() < MIN_WEIGHTS:
        return None
    transposes = func is F.linear
    num_inputs, num_outputs = weight.shape[::-1] if transposes else weight.shape
    has_tokens = inputs.dim() == 2 or (transposes and inputs.dim() > 2)
    if not has_tokens or inputs.size(-1) != num_inputs or (bias is not None and bias.shape != (num_outputs,)):
        return None

    ledger.used.add(WidenedProducts.feature)
    with not_intercepting():  # it is no function of the user's
        tokens = inputs.flatten(0, -2).to(dtype)
        result: Tensor = WidenedProduct.apply(bias, tokens, weight, transposes)  # type: ignore[no-untyped-call]
        return result if inputs.dim() == 2 else result.view(*inputs.shape[:-1], num_outputs)


def _dtype_of_product(operands: Sequence[Tensor]) -> torch.dtype | None:
    """Return the 16-bit dtype in which torch would multiply these on a CPU, if it would."""
    is_cast = torch.is_autocast_enabled("cpu")
    dtype = torch.get_autocast_dtype("cpu") if is_cast else operands[1].dtype
    if dtype not in HALVES:
        return None
    accepted = (torch.float32, *HALVES) if is_cast else (dtype,)
    return dtype if all(is_plain_memory(operand) and operand.dtype in accepted for operand in operands) else None
