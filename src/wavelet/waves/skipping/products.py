"""A faster matrix product for frozen linear layers, in which LoRA spends three quarters of its step.

Trained layers stay with torch, since `wavelet.waves.weight_gradients` reads their nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from wavelet._utils._torch.interception import not_intercepting
from wavelet._utils._torch.modules import parameter_table
from wavelet._utils._torch.tensors import is_plain_memory
from wavelet.devices.products import native
from wavelet.devices.products.function import FrozenProduct
from wavelet.waves.refusal import Feature
from wavelet.waves.skipping.kernel import Handler, Kernel
from wavelet.waves.skipping.ledger import Ledger

MIN_FEATURES = 192
"""Of a weight's inputs and outputs. A smaller product does not pay for the Python code around it."""
MIN_TOKENS = 32
"""With fewer, copying the weight into the kernel's layout takes longer than the kernel saves."""


class FastProducts(Kernel):
    """Computes the frozen linear layers of one forward. Those that skip tokens call `frozen_product` themselves."""

    feature = Feature.FAST_PRODUCTS
    option = "fast_products"
    added_operators = frozenset({"FrozenProductBackward"})

    @staticmethod
    def suits(modules: Sequence[nn.Module]) -> bool:
        layers = (module for module in modules if not isinstance(module, nn.Embedding))
        weights = (parameter_table(layer).get("weight") for layer in layers)
        return native.is_faster_than_torch() and any(map(_is_frozen_matrix, weights))

    def handlers(self) -> dict[Any, Handler]:
        return dict.fromkeys((F.linear, torch.addmm), partial(frozen_product, self._ledger))


def frozen_product(ledger: Ledger, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor | None:
    """Return the result of ``F.linear``, ``torch.addmm`` or ``torch.mm``; None to leave the call to torch."""
    if FastProducts.feature not in ledger.parts or kwargs:
        return None
    if func is torch.addmm:
        bias, inputs, weight = args
    else:
        inputs, weight = args[:2]
        bias = args[2] if len(args) > 2 else None
    transposes = func is F.linear
    if not _is_supported(inputs, weight, bias, transposes=transposes) or native.native_product() is None:
        return None

    ledger.used.add(FastProducts.feature)
    with not_intercepting():  # it is no function of the user's
        tokens = inputs.flatten(0, -2)
        result: Tensor = FrozenProduct.apply(tokens, weight, bias, transposes)  # type: ignore[no-untyped-call]
        return result if inputs.dim() == 2 else result.view(*inputs.shape[:-1], -1)


def _is_supported(inputs: Tensor, weight: Tensor, bias: Tensor | None, *, transposes: bool) -> bool:
    if not _is_float32(inputs) or inputs.shape[:-1].numel() < MIN_TOKENS:
        return False
    if not _is_frozen_matrix(weight) or torch.is_autocast_enabled("cpu"):
        return False
    num_inputs, num_outputs = weight.shape[::-1] if transposes else weight.shape
    if inputs.size(-1) != num_inputs or not (transposes or inputs.dim() == 2):  # torch will say what is wrong
        return False
    return bias is None or (_is_float32(bias) and not bias.requires_grad and bias.shape == (num_outputs,))


def _is_frozen_matrix(weight: Any) -> bool:
    """Only a parameter will do, since the function holds it until the backward, even in a checkpointed block."""
    if type(weight) is not nn.Parameter or weight.requires_grad or not _is_float32(weight):
        return False
    return weight.dim() == 2 and min(weight.shape) >= MIN_FEATURES


def _is_float32(tensor: Tensor) -> bool:
    return is_plain_memory(tensor) and tensor.dtype == torch.float32
