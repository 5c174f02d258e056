"""Products of 16-bit matrices, computed in float32.

A processor with 16-bit units multiplies exactly, adds in float32 and rounds once. So does this, with torch's float32
kernel. On a processor without such units, torch's own 16-bit kernel takes several times as long for the same result.
"""

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction


class WidenedProduct(SelfContainedFunction):
    """Multiplies a 16-bit matrix of tokens with a weight of the same dtype, or with its transpose, and adds a bias.

    The bias is rounded to that dtype, as autocast does.
    """

    @staticmethod
    def forward(ctx: Any, bias: Tensor | None, inputs: Tensor, weight: Tensor, transposes: bool) -> Tensor:
        _, needs_inputs, needs_weight, _ = ctx.needs_input_grad
        ctx.save_for_backward(inputs if needs_weight else None, weight if needs_inputs else None)
        ctx.transposes = transposes
        ctx.set_materialize_grads(False)
        factor = weight.float()
        result = _multiply(inputs.float(), factor.t() if transposes else factor)
        if bias is not None:
            result += bias.to(inputs.dtype).float()
        return result.to(inputs.dtype)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        """Return 16-bit gradients, as torch does. Autograd casts the bias's gradient to the bias's dtype."""
        if gradient is None:  # zeros would let weight decay reach a layer that gets no gradient from torch
            return None, None, None, None
        needs_bias, needs_inputs, needs_weight, _ = ctx.needs_input_grad
        inputs, weight = ctx.saved_tensors
        dtype, wide = gradient.dtype, gradient.float()
        grad_bias = grad_inputs = grad_weight = None
        if needs_bias:
            grad_bias = gradient.sum(0)
        if needs_inputs:
            factor = weight.float()
            grad_inputs = _multiply(wide, factor if ctx.transposes else factor.t()).to(dtype)
        if needs_weight:
            left, right = (wide.t(), inputs.float()) if ctx.transposes else (inputs.float().t(), wide)
            grad_weight = _multiply(left, right).to(dtype)
        return grad_bias, grad_inputs, grad_weight, None


def _multiply(left: Tensor, right: Tensor) -> Tensor:
    with torch.autocast("cpu", enabled=False):
        return left @ right
