"""The autograd function that computes a linear layer with one of Wavelet's kernels for matrix products."""

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.tensors import is_plain_memory, version_of
from wavelet.devices.products.selection import ProductKernel

MIN_SUMMED_TOKENS = 192
"""The fewest tokens for which the kernel computes a weight's gradient. Below, it is memory-bound and torch as fast."""


class FastProduct(SelfContainedFunction):
    """Multiplies a matrix of tokens with a parameter, or with its transpose, and adds a bias.

    Its autograd node has the same edges as ``addmm``'s. Code that computes the parameters' gradients outside autograd
    sets the node's ``skips_parameters``, which holds for one backward, and multiplies with the node's ``kernel``.
    """

    @staticmethod
    def forward(
        ctx: Any, bias: Tensor | None, inputs: Tensor, weight: Tensor, transposes: bool, kernel: ProductKernel
    ) -> Tensor:
        # With ``save_for_backward``, a checkpointed block would recompute its last layer only to save the weight again.
        ctx.weight = weight
        ctx.factor = weight.t() if transposes else weight  # as in torch, the view outlasts an assignment to ``.data``
        ctx.version = version_of(weight)
        ctx.transposes = transposes
        ctx.kernel = kernel
        ctx.skips_parameters = False
        if weight.requires_grad:
            ctx.save_for_backward(inputs)
        ctx.set_materialize_grads(False)
        return kernel.multiply(inputs, ctx.factor, bias)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        if gradient is None:  # zeros would let weight decay reach a layer that gets no gradient from torch
            return None, None, None, None, None
        needs_bias, needs_inputs, needs_weight, *_ = ctx.needs_input_grad
        grad_bias = grad_inputs = grad_weight = None
        if needs_inputs:
            grad_inputs = _input_gradient(ctx, gradient)
        if needs_bias and not ctx.skips_parameters:
            grad_bias = gradient.sum(0)
        if needs_weight and not ctx.skips_parameters:
            (inputs,) = ctx.saved_tensors
            left, right = (gradient.t(), inputs) if ctx.transposes else (inputs.t(), gradient)
            grad_weight = sum_over_tokens(ctx.kernel, left, right)
        ctx.skips_parameters = False
        return grad_bias, grad_inputs, grad_weight, None, None


def sum_over_tokens(kernel: ProductKernel, left: Tensor, right: Tensor) -> Tensor:
    """Return ``left @ right`` for a weight's gradient, where the inner dimension runs over the tokens."""
    if not _suit_kernels(left, right) or len(right) < MIN_SUMMED_TOKENS:
        return left @ right
    return kernel.multiply(left, right, is_backward=True)


def add_sum_over_tokens(kernel: ProductKernel, total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add ``left @ right`` to the weight gradient ``total`` in place."""
    if not _suit_kernels(total, left, right) or len(right) < MIN_SUMMED_TOKENS or not total.is_contiguous():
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
    kernel: ProductKernel = ctx.kernel
    return kernel.multiply(gradient, factor, is_backward=True) if _suit_kernels(gradient, factor) else gradient @ factor


def _suit_kernels(*matrices: Tensor) -> bool:
    """Whether a kernel may multiply. Torch must for second derivatives and for batched gradients."""
    are_readable = all(is_plain_memory(matrix) and matrix.dtype == torch.float32 for matrix in matrices)
    return are_readable and not torch.is_grad_enabled()
