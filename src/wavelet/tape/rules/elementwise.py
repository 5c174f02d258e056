"""Operators that compute each entry from the same entry of their operands.

A mask can make a result known where an operand is not. For example, ``hidden * mask`` is an ordinary tensor.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet.tape.lazy.parts import FinalZeros, Marked, Packed, any_by_token, with_dims
from wavelet.tape.lazy.strides import CONTIGUOUS, Strides, has_usual_order, is_expanded, remembered, without_gaps
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall, geometry_of
from wavelet.tape.operators.rulebook import OUT_OF_PLACE, named, rule
from wavelet.tape.recording.held import distinct_part
from wavelet.tape.rules.operands import (
    HIDDEN,
    DenseOperands,
    either,
    has_final_zeros,
    leading_part,
    on_rows,
    packed_part,
    zeros_of,
)
from wavelet.tape.rules.zeros import rely_on_zeros

_MASKING = "mul multiply and logical_and or logical_or masked_fill where"
_TAME = f"""{_MASKING} add sub rsub neg abs clamp clip clamp_min clamp_max maximum minimum max min relu sign eq ne
lt le gt ge greater less invert xor logical_not isnan isinf isfinite nan_to_num tanh sigmoid"""
"""These have finite results and derivatives for any finite stand-in."""
_OTHERS = """div true_divide rdiv floordiv floor_divide remainder pow rpow exp expm1 log log1p log2 sqrt rsqrt square
reciprocal sin cos erf floor ceil round gelu silu mish elu selu celu softplus logsigmoid leaky_relu relu6 hardtanh
hardswish hardsigmoid lerp addcmul"""
_LOSSES = F.mse_loss, F.l1_loss, F.smooth_l1_loss, F.huber_loss, F.kl_div, F.binary_cross_entropy_with_logits
"""These are elementwise with ``reduction="none"``."""
_TAME_OPERATORS = frozenset(named(_TAME))
_ALL = f"{_TAME} {_OTHERS}"
_IN_PLACE = "add sub mul div pow masked_fill clamp clamp_min clamp_max relu sigmoid tanh exp log sqrt neg abs"
_LED_BY_FIRST_OPERAND = frozenset({"add", "sub", "mul", "div", "pow"})
"""Their result has the first operand's order in memory. Others may take their operands in another order."""
_OWN_LAYOUT = frozenset({"log_sigmoid", "rpow"})
"""Of the operators with one tensor, these do not keep its order in memory."""
_DIVIDING_INTEGERS = frozenset({"div", "floordiv", "floor_divide", "remainder"})
_SOFTMAX_FILL = -1e4
"""A fill with this value or a lower one is probably the mask of a softmax."""
_STILL_HIDDEN = -1e25
"""A hidden score that is scaled or shifted must stay below this."""
_MAX_SCALING = 1e4
"""Scaled by at most this factor, a hidden score stays out of a softmax's reach."""

OUT_OF_PLACE |= {getattr(Tensor, f"{name}_"): getattr(Tensor, name) for name in _IN_PLACE.split()}
OUT_OF_PLACE |= {Tensor.__iand__: Tensor.__and__, Tensor.__ior__: Tensor.__or__, torch.relu_: torch.relu}


@rule(_MASKING)
def masked_rows(call: OperatorCall, *args: Any) -> Marked | None:
    """Compute only the rows that an ordinary mask lets through. If all of them are real, the result is known."""
    operands = list(args)
    for place, value in enumerate(args):
        if type(value) is not LazyTensor:
            continue
        part, mask = packed_part(value), _mask_for(call, place)
        if part is None or type(mask) is not Tensor or not _may_hide_padding(call, part, mask):
            return None
        unread = with_dims(_unread(call, place, distinct_part(mask)), len(part.shape))
        wanted: Tensor | None = part.tokens.row_of[any_by_token(~unread, part.dims, part.grid)]
        assert wanted is not None
        if bool((wanted < 0).any()):
            return None
        if len(wanted) == part.tokens.count:
            wanted = None
        operands[place] = part.tokens.unpack(part.rows.get(wanted), part.dims, part.grid, wanted)
    values = call.func(*operands)
    tokens = call.lazies[0].part.tokens
    return Marked(values, None, tokens, _strides(call, values.shape), stays_lazy=_is_mask_of_softmax(call))


@rule(_ALL, *_LOSSES)
def elementwise_rows(call: OperatorCall, *args: Any, **options: Any) -> Packed | None:
    """Run the operator on the rows of the real tokens."""
    lead = leading_part(call)
    if lead is None or not _is_elementwise(call) or _may_raise_at_padding(call):
        return None
    if any(zeros_of(lazy) for lazy in call.lazies) or _adds_hiding_mask(call, lead):
        return None  # only the dense form keeps track of those zeros, and of hidden entries
    part = lead.with_rows(on_rows(call, lead), None)
    part.strides = _strides(call, part.shape)
    return part


@rule(_ALL, *_LOSSES)
def elementwise_values(call: OperatorCall, *args: Any, **options: Any) -> Marked | None:
    """Run the operator on dense values. A result is unknown where an operand that it reads is."""
    if not _is_elementwise(call) or _may_raise_at_padding(call):
        return None
    divides_by_known = call.name in ("div", "true_divide") and len(args) == 2 and type(args[1]) is not LazyTensor
    dense = DenseOperands(call, refills=call.func not in _TAME_OPERATORS and not divides_by_known)
    values = call.func(*dense.args, **dense.kwargs)
    marks = [dense.unknown(value) for value in options.values()]
    for place, value in enumerate(args):
        unknown = dense.unknown(value)
        mask = _mask_for(call, place) if unknown is not None else None
        if unknown is not None and mask is not None:
            unread = _unread(call, place, distinct_part(dense.values(mask)))
            if (unknown_mask := dense.unknown(mask)) is not None:
                unread = unread & ~unknown_mask
            unknown = unknown & ~unread
            values = rely_on_zeros(dense, values, mask, value, torch.mul)
        marks.append(unknown)
    return Marked(
        values,
        either(marks),
        dense.tokens,
        _strides(call, values.shape),
        hidden=_hidden(call, dense, values),
        zeros=_final_zeros(call),
        stays_lazy=_is_mask_of_softmax(call),
    )


def _is_elementwise(call: OperatorCall) -> bool:
    if call.func in _LOSSES:
        options = call.kwargs
        is_unreduced = options["reduction"] == "none" and options.get("reduce") is options.get("size_average") is None
        input, target, weight = *call.args, options.get("weight")
        return is_unreduced and input.shape == target.shape and (weight is None or weight.shape == input.shape)
    name = call.name
    if name in ("max", "min"):
        return len(call.args) == 2 and isinstance(call.args[1], Tensor)
    return name != "where" or len(call.args) == 3


def _may_raise_at_padding(call: OperatorCall) -> bool:
    """Torch raises if an integer is divided by zero in any entry."""
    if call.name not in _DIVIDING_INTEGERS or (call.name == "div" and call.kwargs.get("rounding_mode") is None):
        return False
    if len(call.args) != 2:
        return True
    divisor = call.args[1]
    if any(isinstance(arg, Tensor) and arg.is_floating_point() for arg in call.args):
        return False
    return type(divisor) is LazyTensor or not torch.as_tensor(divisor).all()


def _strides(call: OperatorCall, shape: torch.Size) -> Strides:
    """Return the strides of the result, whose order in memory torch takes from the operands."""
    if call.name == "masked_fill":
        return CONTIGUOUS
    given = (*call.args, *call.kwargs.values())
    geometries = tuple([geometry_of(value) for value in given if isinstance(value, Tensor)])
    return _strides_from(call.name, shape, geometries, bool(call.args) and isinstance(call.args[0], Tensor))


@remembered
def _strides_from(
    name: str, shape: torch.Size, geometries: tuple[tuple[torch.Size, Strides], ...], begins_with_tensor: bool
) -> Strides:
    fix_order = [sizes == shape and not is_expanded(sizes, strides) for sizes, strides in geometries]
    if all(has_usual_order(*geometry) for geometry in geometries):
        # Where the operands leave the order open, the strides of dimensions of size 1 decide, which are not modelled.
        is_ambiguous = 1 in shape and (not any(fix_order) or is_expanded(*geometries[0]))
        return None if is_ambiguous else CONTIGUOUS
    follows_first = name not in _OWN_LAYOUT if len(geometries) == 1 else name in _LED_BY_FIRST_OPERAND
    return without_gaps(*geometries[0]) if begins_with_tensor and follows_first and fix_order[0] else None


def _mask_for(call: OperatorCall, place: int) -> Any:
    """Return the argument that may keep the operator from reading the one at ``place``, or None."""
    name, args = call.name, call.args
    if call.kwargs:
        return None
    if name in ("mul", "multiply", "and", "logical_and"):
        return args[1 - place] if has_final_zeros(args[1 - place]) else None
    if name in ("or", "logical_or"):
        other = args[1 - place]
        return other if isinstance(other, Tensor) and other.dtype == torch.bool == args[place].dtype else None
    if name == "masked_fill":
        return args[1] if place == 0 else None
    if name == "where":
        condition = 0 if call.func is torch.where else 1
        return None if place == condition else args[condition]
    return None


def _unread(call: OperatorCall, place: int, mask: Tensor) -> Tensor:
    """Return where the argument at ``place`` is not read, given the values of its `_mask_for`."""
    name = call.name
    is_read_where_false = name in ("masked_fill", "or", "logical_or") or (name == "where" and place == 2)
    return mask != 0 if is_read_where_false else mask == 0


def _may_hide_padding(call: OperatorCall, part: Packed, mask: Tensor) -> bool:
    """Rule out most factors at once, such as a norm's weight or a rotation."""
    if not _may_span_tokens(part, mask):
        return False
    if part.is_known:
        return part.rows.step is not None  # a mask can only spare it the rows that still wait
    return call.name != "mul" or not _at_first_padding(part, mask)


def _adds_hiding_mask(call: OperatorCall, part: Packed) -> bool:
    """Whether the call seems to put the padding out of the reach of a softmax or a maximum over the tokens."""
    mask = call.args[-1] if call.name in ("add", "sub") and len(call.args) == 2 else None
    if type(mask) is not Tensor or part.is_known or not _may_span_tokens(part, mask) or not mask.is_floating_point():
        return False
    return bool(_at_first_padding(part, mask.detach()).abs() >= -HIDDEN)


def _may_span_tokens(part: Packed, mask: Tensor) -> bool:
    return len(part.shape) - max(part.dims) <= mask.dim() <= len(part.shape)


def _at_first_padding(part: Packed, mask: Tensor) -> Tensor:
    mask = with_dims(mask, len(part.shape))
    index, position = [0] * mask.dim(), part.tokens.first_padding
    for dim in reversed(part.dims):
        position, place = divmod(position, part.shape[dim])
        index[dim] = place if mask.shape[dim] > 1 else 0
    return mask[tuple(index)]


def _is_mask_of_softmax(call: OperatorCall) -> bool:
    if call.name not in ("masked_fill", "where"):
        return False
    fill = (*call.args, *call.kwargs.values())[-1]
    return _is_constant(fill) and bool(fill <= _SOFTMAX_FILL)


def _is_constant(value: Any) -> bool:
    return type(value) in (int, float) or (type(value) is Tensor and value.dim() == 0)


def _hidden(call: OperatorCall, dense: DenseOperands, result: Tensor) -> Tensor | None:
    """Return the entries of the result that a softmax will give no weight."""
    kept = _still_hidden(call, dense)
    if kept is not None:
        kept = kept & (result.detach() <= _STILL_HIDDEN)
    if call.name == "sub" and not call.kwargs and type(mask := call.args[1]) is Tensor and mask.is_floating_point():
        return either([kept, distinct_part(mask.detach()) >= -HIDDEN])
    if call.name != "add" or call.kwargs:
        return kept
    terms = [term for term in call.args if isinstance(term, Tensor) and term.is_floating_point()]
    masks = [dense.values(term).detach() for term in terms if dense.unknown(term) is None]
    return either([kept, *(distinct_part(mask) <= HIDDEN for mask in masks)])


def _still_hidden(call: OperatorCall, dense: DenseOperands) -> Tensor | None:
    """Return an operand's hidden entries, if the operator leaves them about as low as it leaves their stand-ins."""
    name, args = call.name, call.args
    if name == "add" and not call.kwargs:
        return either(part.hidden for part in map(dense.part, args) if part is not None)
    part = dense.part(args[0]) if args else None
    if part is None or part.hidden is None:
        return None
    if name == "sub" and not call.kwargs:  # as when each row's maximum is subtracted
        return part.hidden
    if name == "masked_fill":
        return part.hidden if len(call.lazies) == 1 else None
    others = [*args[1:], *call.kwargs.values()]
    if len(others) != 1 or not _is_constant(others[0]):
        return None
    is_scaled = name in ("mul", "div") and 1 / _MAX_SCALING <= others[0] <= _MAX_SCALING
    is_bounded_below = name in ("max", "maximum", "clamp", "clamp_min") and "max" not in call.kwargs
    return part.hidden if is_scaled or is_bounded_below else None


def _final_zeros(call: OperatorCall) -> FinalZeros | None:
    """Return the `FinalZeros` of an operand, if the operator makes no zero through which a gradient passes."""
    name, args = call.name, call.args
    if call.kwargs:
        return None
    if name == "mul":
        are_all_final = all(type(factor) in (int, float) or has_final_zeros(factor) for factor in args)
        sources = [zeros for zeros in map(zeros_of, args) if zeros is not None]
        return sources[0] if are_all_final and len(sources) == 1 else None
    fills_with_number = name == "masked_fill" and type(args[2]) in (int, float)
    return zeros_of(args[0]) if name == "div" or fills_with_number else None
