"""The autograd function around the product with a frozen weight."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.tensors import is_plain_memory, version_of
from wavelet.devices.products.native import native_product


class FrozenProduct(SelfContainedFunction):
    """Multiplies a matrix of tokens with a frozen parameter, or with its transpose, and adds a frozen bias."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, bias: Tensor | None, transposes: bool) -> Tensor:
        # With ``save_for_backward``, a checkpointed block would recompute its last layer only to save the weight again.
        ctx.factor = weight.t() if transposes else weight  # as in torch, the view outlasts an assignment to ``.data``
        ctx.version = version_of(weight)
        result = _multiply(inputs, ctx.factor)
        return result if bias is None else result.add_(bias)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        if version_of(ctx.factor) != ctx.version:
            raise RuntimeError(
                "a frozen weight that the backward needs has been modified by an inplace operation since the forward. "
                "Change it after the backward."
            )
        return _multiply(gradient, ctx.factor.t()), None, None, None


def _multiply(left: Tensor, right: Tensor) -> Tensor:
    kernel = native_product()
    # Only torch's own operators can be differentiated again, or mapped over a batch of gradients.
    if kernel is None or torch.is_grad_enabled() or not is_plain_memory(left):
        return left @ right
    return kernel.multiply(left, right)
