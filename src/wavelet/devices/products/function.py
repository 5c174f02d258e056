"""The autograd function that computes a linear layer with Wavelet's matrix product kernel."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.tensors import is_plain_memory, version_of
from wavelet.devices.products.native import NativeProduct, native_product

MIN_SUMMED_TOKENS = 192
"""The fewest tokens for which the kernel computes a weight's gradient. Below, it is memory-bound and torch as fast."""


class FastProduct(SelfContainedFunction):
    """Multiplies a matrix of tokens with a parameter, or with its transpose, and adds a bias.

    Its autograd node has the same edges as ``addmm``'s. Code that computes the parameters' gradients outside autograd
    sets the node's ``skips_parameters``, which holds for one backward.
    """

    @staticmethod
    def forward(ctx: Any, bias: Tensor | None, inputs: Tensor, weight: Tensor, transposes: bool) -> Tensor:
        # With ``save_for_backward``, a checkpointed block would recompute its last layer only to save the weight again.
        ctx.weight = weight
        ctx.factor = weight.t() if transposes else weight  # as in torch, the view outlasts an assignment to ``.data``
        ctx.version = version_of(weight)
        ctx.transposes = transposes
        ctx.skips_parameters = False
        if weight.requires_grad:
            ctx.save_for_backward(inputs)
        ctx.set_materialize_grads(False)
        kernel = native_product()
        assert kernel is not None
        return kernel.multiply(inputs, ctx.factor, bias)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        if gradient is None:  # zeros would let weight decay reach a layer that gets no gradient from torch
            return None, None, None, None
        needs_bias, needs_inputs, needs_weight, _ = ctx.needs_input_grad
        grad_bias = grad_inputs = grad_weight = None
        if needs_inputs:
            grad_inputs = _input_gradient(ctx, gradient)
        if needs_bias and not ctx.skips_parameters:
            grad_bias = gradient.sum(0)
        if needs_weight and not ctx.skips_parameters:
            (inputs,) = ctx.saved_tensors
            left, right = (gradient.t(), inputs) if ctx.transposes else (inputs.t(), gradient)
            grad_weight = sum_over_tokens(left, right)
        ctx.skips_parameters = False
        return grad_bias, grad_inputs, grad_weight, None


def sum_over_tokens(left: Tensor, right: Tensor) -> Tensor:
    """Return ``left @ right`` for a weight's gradient, where the inner dimension runs over the tokens."""
    kernel = _kernel_for(left, right)
    return left @ right if kernel is None or len(right) < MIN_SUMMED_TOKENS else kernel.multiply(left, right)


def add_sum_over_tokens(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add ``left @ right`` to the weight gradient ``total`` in place."""
    kernel = _kernel_for(total, left, right)
    if kernel is None or len(right) < MIN_SUMMED_TOKENS or not total.is_contiguous():
        total.addmm_(left, right)
    else:
        kernel.add_product(total, left, right)


def _input_gradient(ctx: Any, gradient: Tensor) -> Tensor:
    if version_of(ctx.factor) != ctx.version:
        raise RuntimeError(
            "a weight that the backward needs has been modified by an inplace operation since the forward. "
            "Change it after the backward."
        )
    factor: Tensor = ctx.factor.t()
    if torch.is_grad_enabled() and ctx.transposes:  # the forward's view has no edge to the weight
        factor = ctx.weight
    kernel = _kernel_for(gradient, factor)
    return gradient @ factor if kernel is None else kernel.multiply(gradient, factor)


def _kernel_for(*matrices: Tensor) -> NativeProduct | None:
    """Return the kernel, or None if torch must multiply, as for second derivatives or batched gradients."""
    are_readable = all(is_plain_memory(matrix) and matrix.dtype == torch.float32 for matrix in matrices)
    return native_product() if are_readable and not torch.is_grad_enabled() else None
