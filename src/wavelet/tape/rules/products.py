"""Products that mix tokens, as in attention that is written by hand, or in a pooling by weights.

A sum of products is unknown if one of its terms is. A term is known if a factor is a zero that passes no gradient.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet.tape.lazy.parts import Marked
from wavelet.tape.lazy.strides import CONTIGUOUS, is_dense, strides_of
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import rule
from wavelet.tape.rules.operands import DenseOperands, either, has_final_zeros, zeros_of
from wavelet.tape.rules.zeros import rely_on_zeros

Summation = Callable[[Sequence[Tensor]], Tensor]


@rule("matmul bmm mm")
def matrix_product(call: OperatorCall, left: Tensor, right: Tensor) -> Marked | None:
    """Multiply matrices, or batches of them."""
    if min(left.dim(), right.dim()) < 2:
        return None
    dense = DenseOperands(call)
    values, unknown = _sum_of_products(dense, call.func(*dense.args), (left, right), _multiplied)
    is_folded = left.dim() == 2 < right.dim()  # torch may then compute the transposed product
    return Marked(values, unknown, dense.tokens, None if is_folded else CONTIGUOUS)


@rule("baddbmm")
def added_product(call: OperatorCall, input: Tensor, batch1: Tensor, batch2: Tensor, **factors: float) -> Marked:
    """Add a bias to a product. Its hidden entries are not tracked."""
    dense = DenseOperands(call)

    def summed(matrices: Sequence[Tensor]) -> Tensor:
        return factors.get("alpha", 1) * _multiplied(matrices)

    values, unknown = _sum_of_products(dense, call.func(*dense.args, **dense.kwargs), (batch1, batch2), summed)
    return Marked(values, either([dense.unknown(input), unknown]), dense.tokens, CONTIGUOUS)


@rule("einsum")
def einsum(call: OperatorCall, equation: str, *operands: Any) -> Marked | None:
    """The same equation sums the marks."""
    if isinstance(operands[0], (tuple, list)):
        (operands,) = operands
    if len(operands) < 2:  # the result may be a view
        return None
    dense = DenseOperands(call, keeps_layout=True)
    values = call.func(*dense.args)
    # The result's layout follows from the operands', also from the strides of their dimensions of size 1.
    has_torchs_operands = all(is_dense(lazy.shape, lazy.part.strides) and 1 not in lazy.shape for lazy in call.lazies)

    def summed(factors: Sequence[Tensor]) -> Tensor:
        return torch.einsum(equation, *factors)

    strides = strides_of(values) if has_torchs_operands else None
    return Marked(*_sum_of_products(dense, values, operands, summed), dense.tokens, strides)


@rule("conv1d")
def convolution(call: OperatorCall, input: Tensor, weight: Tensor, bias: Any = None, *settings: Any) -> Marked | None:
    """A position is unknown if its window holds an unknown entry of any channel."""
    if len(call.lazies) > 1 or call.lazies[0] is not input or input.dim() != 3:
        return None
    dense = DenseOperands(call)
    values, unknown = call.func(*dense.args), dense.unknown(input)
    if unknown is not None:
        positions = unknown.any(1, keepdim=True).expand(-1, 1, input.size(2)).float()
        stride_padding_dilation = settings[:3]
        with torch.autocast(unknown.device.type, enabled=False):
            counts = call.func(positions, positions.new_ones(1, 1, weight.size(2)), None, *stride_padding_dilation)
        unknown = counts > 0.5  # the library may round a count
    return Marked(values, unknown, dense.tokens, None)


def _multiplied(factors: Sequence[Tensor]) -> Tensor:
    first, second = factors
    if first.size(-1) == second.size(-2):
        return first @ second
    return first.sum(-1, keepdim=True) * second.sum(-2, keepdim=True)  # one of them is broadcast along the sum


def _sum_of_products(
    dense: DenseOperands, values: Tensor, operands: Sequence[Tensor], summed: Summation
) -> tuple[Tensor, Tensor | None]:
    """Return a result's values, and which of them are unknown.

    For each operand, this sums its marks in its place. Another factor counts as 1, unless its zeros are final.
    """
    marks = []
    for place, operand in enumerate(operands):
        if (unknown := dense.unknown(operand)) is None:
            continue
        factors = [unknown.new_ones([1] * other.dim(), dtype=torch.float32) for other in operands]
        factors[place] = unknown.float()
        other = operands[1 - place] if len(operands) == 2 else None
        if other is not None and _has_excusing_zeros(dense, other, operand):
            values = rely_on_zeros(dense, values, other, operand, partial(_with_factor_at, place, summed))
            factors[1 - place] = dense.values(other).detach().abs().float()
        with torch.autocast(unknown.device.type, enabled=False):
            marks.append(summed(factors) != 0)
    return values, either(marks)


def _with_factor_at(place: int, summed: Summation, weights: Tensor, factor: Tensor) -> Tensor:
    return summed((weights, factor) if place else (factor, weights))


def _has_excusing_zeros(dense: DenseOperands, factor: Tensor, other: Tensor) -> bool:
    """Whether the zeros of ``factor`` make up for unknown entries of ``other``.

    A stand-in may be zero too, which is harmless as long as the marks of its own operand count in full.
    """
    if dense.unknown(factor) is None:
        return has_final_zeros(factor)
    return zeros_of(factor) is not None and zeros_of(other) is None
