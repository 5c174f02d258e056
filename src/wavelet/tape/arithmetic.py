"""Counts the multiplications of a forward's products other than its linear layers, from their shapes."""

import math
from collections.abc import Callable
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.interception import without_modes
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.arguments import find_arguments
from wavelet.tape.savings import ATTENTION, Savings

_IS_NESTED = attrgetter("is_nested")
_RECURRENT = "recurrent layers"
"""Their states and weights may come in lists."""

_Count = Callable[[Tensor, list[Tensor], tuple[Any, ...]], int]
"""Takes an operator's first result, the tensors among its arguments, and the positional arguments."""


def count(savings: Savings, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], result: Any) -> None:
    """Add the work of one of the `PRODUCTS`, which has returned this result."""
    kind, multiplications = PRODUCTS[func]
    first = result[0] if type(result) is tuple else result
    operands = [value for value in (*args, *kwargs.values()) if isinstance(value, Tensor)]
    has_all_operands = len(operands) >= (1 if kind == _RECURRENT else 2)  # a user's object may stand for a tensor
    with without_modes():  # a weight that waits for its update need not do so for its shape
        is_dense = isinstance(first, Tensor) and not any(map(_IS_NESTED, (first, *operands)))
        if is_dense and has_all_operands and (work := multiplications(first, operands, args)):
            savings.other_multiplications[kind] += work


def _attention(result: Tensor, operands: list[Tensor], _: tuple[Any, ...]) -> int:
    query, key, *_others = operands
    num_keys = math.prod(key.shape[-2:-1])
    return (math.prod(query.shape) + math.prod(result.shape)) * num_keys


def _convolution(result: Tensor, operands: list[Tensor], _: tuple[Any, ...]) -> int:
    return math.prod(result.shape) * math.prod(operands[1].shape[1:])


def _transposed_convolution(_result: Tensor, operands: list[Tensor], _: tuple[Any, ...]) -> int:
    return math.prod(operands[0].shape) * math.prod(operands[1].shape[1:])


def _recurrence(_result: Tensor, operands: list[Tensor], args: tuple[Any, ...]) -> int:
    """The weights follow the input and one more argument, which is the state or the sizes of a packed batch."""
    weights = (tensor for tensor in find_arguments(args[2:], Tensor) if len(tensor.shape) == 2)
    return math.prod(operands[0].shape[:-1]) * sum(math.prod(weight.shape) for weight in weights)


def _matrix_product(result: Tensor, operands: list[Tensor], _: tuple[Any, ...]) -> int:
    first, second = operands[-2:]
    is_linear_layer = type(first) is LazyTensor and type(result) is LazyTensor and len(second.shape) == 2
    return 0 if is_linear_layer else math.prod(result.shape) * math.prod(first.shape[-1:])


def _einsum(result: Tensor, operands: list[Tensor], args: tuple[Any, ...]) -> int:
    """The first operand's size along each letter that the result lacks is a sum's number of terms."""
    inputs, _, output = str(args[0]).replace(" ", "").partition("->")
    before, _, after = inputs.partition(",")[0].partition("...")
    sizes = dict(zip(before, operands[0].shape, strict=False))
    sizes |= zip(reversed(after), reversed(operands[0].shape), strict=False)
    summed = (size for letter, size in sizes.items() if inputs.count(letter) > 1 and letter not in output)
    return math.prod(result.shape) * math.prod(summed)


def _table(kind: str, multiplications: _Count, owner: Any, names: str) -> dict[Any, tuple[str, _Count]]:
    return {getattr(owner, name): (kind, multiplications) for name in names.split()}


PRODUCTS = {
    **_table(ATTENTION, _attention, F, "scaled_dot_product_attention"),
    **_table("convolutions", _convolution, F, "conv1d conv2d conv3d"),
    **_table("convolutions", _transposed_convolution, F, "conv_transpose1d conv_transpose2d conv_transpose3d"),
    **_table(_RECURRENT, _recurrence, torch, "lstm gru rnn_tanh rnn_relu"),
    **_table(_RECURRENT, _recurrence, torch, "lstm_cell gru_cell rnn_tanh_cell rnn_relu_cell"),
    **_table("other products", _matrix_product, torch, "matmul mm bmm baddbmm"),
    **_table("other products", _matrix_product, Tensor, "matmul mm bmm baddbmm __matmul__"),
    **_table("other products", _einsum, torch, "einsum"),
}
"""The name under which the summary shows each operator, and what counts it."""
