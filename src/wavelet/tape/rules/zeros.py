"""The gradient at the zeros of attention weights, which have met the padding's unknown values in a product.

Such a zero gets the stand-in of the other factor as its gradient. That goes nowhere, since a softmax passes nothing
through its zeros. Only if the program asks for the weights' gradient is the stand-in replaced by the true value.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.autograd import SelfContainedFunction
from wavelet._utils._torch.interception import apply_own
from wavelet.tape.recording.tape import Cell, Tape
from wavelet.tape.rules.operands import DenseOperands, zeros_of

Product = Callable[[Tensor, Tensor], Tensor]
"""Takes the weights and the other factor, and is linear in both."""


class _Missing:
    """What the stand-in lacks of the true factor, once that is known. A graph may hold this, but not a tape."""

    difference: Tensor | None = None

    def find(self, stand_in: Tensor, tape: Tape, cell: Cell, cause: Any) -> None:
        tape.current().replay(cause)
        assert cell.value is not None
        with torch.inference_mode(False), torch.enable_grad():
            self.difference = cell.value - stand_in


def rely_on_zeros(dense: DenseOperands, result: Tensor, weights: Any, other: Any, product: Product) -> Tensor:
    """Return the ``result`` of a product in which the zeros of ``weights`` have met unknown entries of ``other``."""
    zeros = zeros_of(weights)
    if zeros is None or not result.requires_grad or not weights.part.values.requires_grad:
        return result
    missing = _Missing()
    zeros.corrections.append(partial(missing.find, dense.values(other), other.tape, other.cell))
    return apply_own(CorrectedProduct, result, weights.part.values, product, missing)


class CorrectedProduct(SelfContainedFunction):
    """Passes a product on, and gives the weights the gradient that the stand-in has left out."""

    @staticmethod
    def forward(ctx: Any, result: Tensor, weights: Tensor, product: Product, missing: _Missing) -> Tensor:
        ctx.product, ctx.missing, ctx.shape = product, missing, weights.shape
        ctx.set_materialize_grads(False)
        return result.detach()  # torch forbids writes to a function's view

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        difference, correction = ctx.missing.difference, None
        if gradient is not None and difference is not None:
            creates_graph = torch.is_grad_enabled()
            with torch.enable_grad(), torch.autocast(gradient.device.type, enabled=False):
                weights = torch.zeros(ctx.shape, dtype=gradient.dtype, device=gradient.device, requires_grad=True)
                result = ctx.product(weights, difference.to(gradient.dtype))
                (correction,) = torch.autograd.grad(result, weights, gradient, create_graph=creates_graph)
        return gradient, correction, None, None
