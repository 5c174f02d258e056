"""Functions of other libraries whose contract treats each token by itself: quantized layers and TRL's fused head."""

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from wavelet.tape.hints.learning import layer_of
from wavelet.tape.lazy.parts import Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import library_rule
from wavelet.tape.recording.layer_count import LayerCount
from wavelet.tape.rules.layers import input_of_layer
from wavelet.tape.rules.operands import as_rows, packed_part

_WEIGHT_ONLY = frozenset({"Int8Tensor", "NF4Tensor"})
"""The weights of torchao that `torchao_linear` is tested with."""


@library_rule("bitsandbytes.MatMul8bitLt")
def bitsandbytes_in_8_bits(call: OperatorCall, input: Tensor, weight: Tensor, out: Any, bias: Any, state: Any) -> Any:
    """With a threshold, this product finds its outliers among all tokens."""
    return None if state.threshold > 0 else bitsandbytes_function(call, input, weight, out, bias, state)


@library_rule("bitsandbytes.MatMul4Bit", "bitsandbytes.MatMul8bitFp")
def bitsandbytes_function(call: OperatorCall, input: Tensor, weight: Tensor, out: Any, bias: Any, state: Any) -> Any:
    """Multiply with a quantized weight."""
    if out is not None or weight.requires_grad or (bias is not None and bias.dim() != 1):
        return None
    func = call.func
    call.replay_as(func, input, weight, None, bias, copy.copy(state))  # evaluation may convert the layer's own
    return _quantized(call, input, weight, lambda rows: func(rows, weight, None, bias, state))


@library_rule("bitsandbytes.gemm_4bit.default")
def bitsandbytes_operator(call: OperatorCall, input: Tensor, weight: Tensor, *args: Any, **options: Any) -> Any:
    """The same product, where no gradient is needed."""
    return _quantized(call, input, weight, lambda rows: call.func(rows, weight, *args, **options))


@library_rule("torch.linear")
def torchao_linear(call: OperatorCall, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Any:
    """Multiply with a weight that is quantized alone. Quantized activations may share a scale among all tokens."""
    kind = type(weight)
    is_known = kind.__module__.startswith("torchao.") and kind.__name__ in _WEIGHT_ONLY
    if not is_known or getattr(weight, "act_quant_kwargs", None) is not None or weight.requires_grad:
        return None
    if bias is not None and bias.dim() != 1:
        return None
    return _quantized(call, input, weight, lambda rows: call.func(rows, weight, bias))


def _quantized(call: OperatorCall, input: Tensor, weight: Tensor, multiply: Callable[[Tensor], Tensor]) -> Any:
    """Such a layer does not wait, since finding the form of its result would unpack the weight once more."""
    if any(lazy is not input for lazy in call.lazies):
        return None
    layer = layer_of(weight)
    call.forward.experience.needing_all_rows.add(layer)
    if (part := input_of_layer(call, input, layer)) is None:
        return None
    rows = part.rows.get()
    result = multiply(rows.flatten(0, -2)).unflatten(0, rows.shape[:-1])
    count = call.count_layer(layer, input.shape[:-1].numel(), rows.size(-1) * result.size(-1))
    count.add(rows.shape[:-1].numel(), are_all=True)
    return part.with_rows(LazyRows(result), CONTIGUOUS)


@library_rule("trl.ChunkedLogProbFunction", "trl._ChunkedLogProbFunction")
def fused_head(call: OperatorCall, hidden: Tensor, weight: Tensor, bias: Any, labels: Tensor, *options: Any) -> Any:
    """Score the labels of those tokens that a later mask keeps. Each further tensor has a row for each token too."""
    part = packed_part(hidden)
    if part is None or part.dims != (0,) or len(call.lazies) > 1:
        return None
    per_token = [
        as_rows(item, _with_shape_of(part, item), broadcasts=False) if isinstance(item, Tensor) else item
        for item in (labels, *options)
    ]
    count = call.count_layer(layer_of(weight), len(hidden), weight.numel())
    head = _SharedCall(call.func, count)
    # All results wait for one call, and each is a selection from its results.
    joined = call.rows(head, part.rows, weight, bias, *per_token, waits=True)
    return tuple(
        None if form is None else part.with_rows(call.rows(form.taken, joined), CONTIGUOUS) for form in head.forms
    )


def _with_shape_of(part: Packed, tensor: Tensor) -> Packed:
    return Packed(part.rows, part.tokens, part.dims, (part.shape[0], *tensor.shape[1:]), None)


class _Form:
    """Where one result of a `_SharedCall` lies among the joined ones."""

    def __init__(self, start: int, result: Tensor) -> None:
        self._start, self._features = start, result.shape[1:]
        self._dtype, self._has_gradient = result.dtype, result.requires_grad

    def taken(self, _: Any, joined: Tensor) -> Tensor:
        """Return this result from the joined rows."""
        columns = joined.narrow(1, self._start, self._features.numel()).reshape(len(joined), *self._features)
        return (columns if self._has_gradient else columns.detach()).to(self._dtype)


class _SharedCall:
    """Calls a function with several results for each token, and joins them into one matrix."""

    def __init__(self, func: Any, count: LayerCount) -> None:
        self._func, self._count = func, count
        self.forms: list[_Form | None] = []

    def __call__(self, wanted: Tensor | None, *operands: Any) -> Tensor:
        results = self._func(*operands)
        self._count.add(len(operands[0]), are_all=False)
        columns: list[Tensor] = []
        self.forms = []
        for result in results:
            self.forms.append(None if result is None else _Form(sum(column.size(1) for column in columns), result))
            if result is not None:
                columns.append(result.reshape(len(result), result.shape[1:].numel()).float())
        return torch.cat(columns, 1)
