"""Counts what a forward computes, for the cost models. No clock is read, so every run makes the same choices."""

from dataclasses import dataclass
from typing import Any

from torch import Tensor


@dataclass
class OperatorCounts:
    """The totals of one forward.

    Args:
        operators: The number of operator calls, views included.
        elements: The total size of the allocated tensors, counting the first result of each call.
        product_flops: The floating-point operations of matrix products.
        other_flops: The floating-point operations of convolutions and recurrent layers.
        convolution_flops: The part of ``other_flops`` that is for convolutions.
        weights: The number of weight elements that products, convolutions and recurrent layers have read.
    """

    operators: int = 0
    elements: int = 0
    product_flops: int = 0
    other_flops: int = 0
    convolution_flops: int = 0
    weights: int = 0

    def add(self, name: str, args: Any, made: list[Tensor]) -> None:
        """Count an operator, given the tensors that it has allocated."""
        self.operators += 1
        if not made or made[0].is_nested or name == "_unsafe_view":  # that view pretends to allocate
            return
        elements = made[0].numel()
        self.elements += elements

        if name in ("mm", "addmm", "bmm", "baddbmm"):
            right = args[-1]
            self.product_flops += 2 * elements * right.size(-2)
            if right.dim() == 2:  # a batched operand is an activation, such as attention's keys
                self.weights += right.numel()
        elif name == "convolution":
            kernel = args[1]
            flops = 2 * elements * kernel.shape[1:].numel()
            self.other_flops += flops
            self.convolution_flops += flops
            self.weights += kernel.numel()
        elif name == "mkldnn_rnn_layer":
            sequence, input_weight, hidden_weight = args[:3]
            weights = input_weight.numel() + hidden_weight.numel()
            self.other_flops += 2 * sequence.shape[:2].numel() * weights
            self.weights += weights * len(sequence)  # they are read again at every time step
