"""Linear layers, at which packing begins, and which compute only the rows that are needed."""

from collections.abc import Hashable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.ambient import is_in_function
from wavelet._utils._torch.interception import saved_tensor_hooks
from wavelet._utils._torch.tensors import is_ordinary_class
from wavelet.tape import causes
from wavelet.tape.forward import ForwardPass, handles, here
from wavelet.tape.hints.learning import layer_of
from wavelet.tape.kernels.products import multiply, multiply_rows
from wavelet.tape.lazy.parts import Packed
from wavelet.tape.lazy.rows import LazyRows
from wavelet.tape.lazy.strides import CONTIGUOUS
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.lazy.tokens import RealTokens, token_dims
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.rulebook import RULES, Rule, rule
from wavelet.tape.recording import aging
from wavelet.tape.recording.layer_count import LayerCount
from wavelet.tape.recording.tape import Tape
from wavelet.tape.rules.operands import by_token


class LinearStep:
    """Computes rows of a linear layer. It is also the role of that step, by which a loss can fuse with the layer.

    Attributes:
        was_fused: Whether a loss has computed the layer by itself. Any further request repeats that work.
    """

    def __init__(self, count: LayerCount, *, transposes: bool) -> None:
        self.count = count
        self.transposes = transposes
        self.was_fused = False

    def __call__(self, wanted: Tensor | None, rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        result = multiply_rows(self.count.forward, rows, weight, bias, transposes=self.transposes)
        self.count.add(rows.shape[:-1].numel(), are_all=wanted is None or self.was_fused)
        return result


class _Entrance(NamedTuple):
    """The tokens with which an ordinary input is packed."""

    tokens: RealTokens
    dims: tuple[int, ...]


@rule("linear")
def linear(call: OperatorCall, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Packed | None:
    """Multiply the rows of the real tokens."""
    return _layer(call, input, weight, bias, transposes=True)


@rule("addmm")
def addmm(call: OperatorCall, bias: Tensor, input: Tensor, weight: Tensor) -> Packed | None:
    """A linear layer whose weight is not transposed, as GPT-2's."""
    return _layer(call, input, weight, bias, transposes=False) if input.dim() == 2 else None


@rule("matmul mm")
def matmul(call: OperatorCall, input: Tensor, weight: Tensor) -> Packed | None:
    """A linear layer that is written as a product."""
    is_valid = call.name == "matmul" or input.dim() == 2
    return _layer(call, input, weight, None, transposes=False) if is_valid else None


def _layer(
    call: OperatorCall, input: Tensor, weight: Tensor, bias: Tensor | None, *, transposes: bool
) -> Packed | None:
    has_only_lazy_input = all(lazy is input for lazy in call.lazies) and weight is not input
    if not has_only_lazy_input or weight.dim() != 2 or (bias is not None and bias.dim() != 1):
        return None
    if (part := input_of_layer(call, input, layer := layer_of(weight))) is None:
        return None
    call.hold(weight)  # before autograd saves a view of it, which would count as another user of its memory
    count = call.count_layer(layer, input.shape[:-1].numel(), weight.numel())
    step = LinearStep(count, transposes=transposes)
    rows = call.rows(step, part.rows, weight, bias, waits=count.waits, role=step)
    return part.with_rows(rows, CONTIGUOUS if input.dim() == 2 or transposes else call.strides_of_copy())


def input_of_layer(call: OperatorCall, input: Tensor, layer: Hashable) -> Packed | None:
    """Return the rows on which a layer runs, or None if it should run on ordinary tensors.

    Without padding, rows are worth their cost only if they may wait.
    """
    may_wait = layer not in call.forward.experience.needing_all_rows and saved_tensor_hooks() is None
    if type(input) is LazyTensor:
        part = by_token(input)
        return None if part is None or (part.is_known and not may_wait and part.rows.step is None) else part
    entrance = _entrance(input, may_wait=may_wait)
    if entrance is None or (entrance.tokens.is_full and not may_wait):
        return None
    tokens, dims = entrance
    rows = tokens.pack(input, dims, [input.shape[dim] for dim in dims])
    return Packed(LazyRows(rows), tokens, dims, input.shape, None)


def _entrance(input: Tensor, *, may_wait: bool) -> _Entrance | None:
    shape = input.shape
    num_leading = min(2, len(shape) - 1)
    dims = token_dims(shape, range(num_leading))
    if not dims or (num_leading == 2 and shape[1] == 1):  # as while a text is generated
        return None
    tokens = here.calls.real_tokens(tuple(shape[:num_leading]))
    if tokens is None and may_wait and len(shape) == 3:
        tokens = RealTokens.all_of(shape[0] * shape[1], input.device)
    return None if tokens is None or tokens.positions.device != input.device else _Entrance(tokens, dims)


def begin_packing(
    forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], rules: list[Rule], weight: Any
) -> Any:
    """Return a lazy result of a layer that has only ordinary operands, or None."""
    if not here.may_pack or is_in_function() or not isinstance(weight, Tensor):
        return None
    may_skip = not forward.is_passive and (weight.is_cpu or forward.switches.skip)
    if not (may_skip and forward.paused.ask_to_pack(layer_of(weight))):
        return None
    call = OperatorCall(func, args, kwargs, here.tape or Tape(forward))
    answer = call.answer(rules if call.is_usual or func not in RULES else ())
    if answer is None:
        if not is_ordinary_class(type(weight)):
            forward.against_packing = causes.SUBCLASSED
        return None
    if here.block is not None:
        here.tape = call.tape
    aging.watch(call.tape)
    return call.result(answer)


@handles(F.linear, torch.addmm)
def _ordinary_layer(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    weight = args[1 if func is F.linear else -1] if len(args) > 1 else None
    result = begin_packing(forward, func, args, kwargs, RULES[func], weight)
    return multiply(forward, func, args, kwargs) if result is None else result
