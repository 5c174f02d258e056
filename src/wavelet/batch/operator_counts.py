"""Counts what a forward computes, for the cost models. No clock is read, so every run makes the same choices."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

_UNPACKING = 3
"""How many times as long it takes to read a quantized weight as to read a float. That is for 4 bits in bitsandbytes."""


@dataclass
class OperatorCounts:
    """The totals of one forward.

    Args:
        operators: The number of operator calls, views included.
        launches: The number of calls that have allocated a tensor.
        elements, bytes_written: The total size of the allocated tensors, counting the first result of each call.
        largest: The bytes of the largest allocated tensor.
        product_flops: The floating-point operations of matrix products.
        other_flops: The floating-point operations of convolutions and recurrent layers.
        convolution_flops: The part of ``other_flops`` that is for convolutions.
        weights: The number of weight elements that products, convolutions and recurrent layers have read.
        cast_weights: The part of ``elements`` that is 16-bit copies of weights.
    """

    operators: int = 0
    launches: int = 0
    elements: int = 0
    bytes_written: int = 0
    largest: int = 0
    product_flops: int = 0
    other_flops: int = 0
    convolution_flops: int = 0
    weights: int = 0
    cast_weights: int = 0

    def add_cast_weight(self, copy: Tensor) -> None:
        """Note that the tensor which was counted last is a 16-bit copy of a weight."""
        self.cast_weights += copy.numel()

    def add_quantized(self, inputs: Tensor, outputs: Tensor) -> None:
        """Count the product inside an operator that takes a quantized weight."""
        self.product_flops += 2 * outputs.numel() * inputs.size(-1)
        self.weights += _UNPACKING * outputs.shape[-1:].numel() * inputs.size(-1)

    def add(self, name: str, args: Any, made: list[Tensor]) -> None:
        """Count an operator, given the tensors that it has allocated."""
        self.operators += 1
        if not made or made[0].is_nested or name == "_unsafe_view":  # that view pretends to allocate
            return
        elements = made[0].numel()
        size = elements * made[0].element_size()
        self.launches += 1
        self.elements += elements
        self.bytes_written += size
        self.largest = max(self.largest, size)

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
