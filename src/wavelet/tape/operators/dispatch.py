"""Runs an operator on lazy tensors, in the first of these ways that is exact:

1. A question about the shape, the dtype or the like is answered from what is known.
2. A rule of `wavelet.tape.rules` computes the known part of the result, and the call goes on the tape. An operator in
   place takes the rule of the one out of place, if no other tensor can see the write.
3. If all values of the operands are known, torch computes with those.
4. The tape is replayed, and torch runs the operator on the true tensors.

No rule runs where a mode, a transform, a compiler or a custom function's forward would see it.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import dynamo_callback, has_usual_dispatch, is_in_function, never_compiled
from wavelet._utils._torch.dropped_arguments import with_dropped_arguments
from wavelet.tape import rules  # noqa: F401  (it fills the tables)
from wavelet.tape.forward import here, run_on_ordinary
from wavelet.tape.lazy.parts import KnownPart, Marked, Packed
from wavelet.tape.lazy.strides import is_expanded, strides_of
from wavelet.tape.lazy.substitute import Substitute, replaced, substitutes_in, unwrapped
from wavelet.tape.lazy.tensor import LazyTensor
from wavelet.tape.operators.call import OperatorCall
from wavelet.tape.operators.gradients import GRADIENT_ACCESS
from wavelet.tape.operators.known_values import NOT_RUN, run_on_known_values
from wavelet.tape.operators.rulebook import COMPOSITES, LIBRARY_RULES, OUT_OF_PLACE, RULES, Rule, library_name
from wavelet.tape.recording.tape import Cell

_PROPERTIES = "device layout requires_grad is_leaf is_cpu is_cuda is_mps is_xpu is_meta is_nested is_sparse"
_METADATA = frozenset(
    {
        *(Tensor.is_floating_point, torch.is_floating_point, Tensor.is_complex, torch.is_complex, Tensor.element_size),
        *(Tensor.is_inference, torch.is_inference, Tensor.get_device),
        *(getattr(Tensor, name).__get__ for name in _PROPERTIES.split()),
    }
)
"""The questions that a tensor's rows answer as the tensor does."""
_SIZES = frozenset({Tensor.numel, torch.numel, Tensor.nelement, Tensor.dim, Tensor.__len__})


@never_compiled(callees_too=False)
def _torch_function(_: type, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    return _dispatch(func, args, with_dropped_arguments(func, kwargs), is_compiled=bool(dynamo_callback()))


# The rules make lazy tensors, so the class cannot import them.
LazyTensor.__torch_function__ = classmethod(_torch_function)  # type: ignore[assignment]


@never_compiled(callees_too=True)
def _dispatch(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_compiled: bool) -> Any:
    if args and func in _METADATA:
        value = args[0].cell.value
        return func(args[0].part.like if value is None else value)
    if args and func in _SIZES:
        return func(torch.empty(args[0].shape, device="meta"))
    if func in GRADIENT_ACCESS:
        return GRADIENT_ACCESS[func](func, *args, **kwargs)
    if is_compiled:  # the compiled parts of the function use no kernel of ours either
        args, kwargs = unwrapped(args, kwargs, func)
        return func(*args, **kwargs)
    if func in COMPOSITES:
        return COMPOSITES[func](*args, **kwargs)
    if func is Tensor.__getitem__:
        args = args[0], _with_integer_bounds(args[1])
    return run_lazily(func, args, kwargs, func)


def _with_integer_bounds(index: Any) -> Any:
    """Replace the bounds of slices by integers, as torch does with a length that is a tensor."""
    if type(index) is tuple:
        return tuple([_with_integer_bounds(item) if type(item) is slice else item for item in index])
    if type(index) is not slice or Tensor not in (type(index.start), type(index.stop)):
        return index
    start, stop = (bound.__index__() if type(bound) is Tensor else bound for bound in (index.start, index.stop))
    return slice(start, stop, index.step)


def run_lazily(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], operator: Any) -> Any:
    """Run a call that has substitutes among its arguments. ``operator`` has the rules, and gets the blame for a replay.

    That is ``func`` itself, or the custom autograd function that ``func`` applies.
    """
    if here.block is not None:
        args, kwargs = replaced((args, kwargs), here.block.operand)
    first = args[0] if args and type(args[0]) is LazyTensor else next(iter(substitutes_in((args, kwargs))), None)
    if type(first) is not LazyTensor or is_in_function() or not has_usual_dispatch():
        return _on_true_values(func, args, kwargs, operator)
    call = OperatorCall(func, args, kwargs, first.tape)
    if call.has_settled_operand:
        return _on_true_values(func, args, kwargs, operator, keeps_lazy=True)
    if func in OUT_OF_PLACE or kwargs.get("inplace"):
        if call.is_usual and args and first is args[0] and _write(call, first):
            return None if func is Tensor.__setitem__ else first
        if func is Tensor.scatter_add_ and call.is_usual and type(args[0]) is Tensor and _write_known(call):
            return args[0]
    elif (answer := call.answer(_rules_for(call, operator))) is not None:
        return call.result(answer)
    if call.is_usual and not call.has_settled_operand and (result := run_on_known_values(call)) is not NOT_RUN:
        return result
    return _on_true_values(func, args, kwargs, operator)


def _rules_for(call: OperatorCall, operator: Any) -> Sequence[Rule]:
    found = RULES.get(operator) if call.is_usual else None
    return LIBRARY_RULES.get(library_name(operator), ()) if found is None else found


def _write(call: OperatorCall, target: LazyTensor) -> bool:
    """Run an operator in place by the rules of the one out of place, and return whether that was possible."""
    part = target.part
    bypasses_autograd = part.like.requires_grad and not torch.is_grad_enabled()
    is_in_other_mode = part.like.is_inference() != torch.is_inference_mode_enabled()
    if bypasses_autograd or is_in_other_mode or is_expanded(part.shape, part.strides) or not target.is_alone:
        return False
    func = OUT_OF_PLACE.get(call.func, call.func)
    options = {**call.kwargs, "inplace": False} if "inplace" in call.kwargs else call.kwargs
    out_of_place = OperatorCall(func, call.args, options, call.tape)
    answer = out_of_place.answer(RULES.get(func, ()))
    if answer is target:
        return True
    written = _as_written(out_of_place, answer, part)
    if written is not None:
        call.write(written, out_of_place)
    return written is not None


def _write_known(call: OperatorCall) -> bool:
    """Write to an ordinary tensor what the operator out of place returns, if all of that is known."""
    target, *others = call.args
    out_of_place = OperatorCall(OUT_OF_PLACE[call.func], (target, *others), call.kwargs, call.tape)
    answer = out_of_place.answer(RULES[out_of_place.func])
    is_known = type(answer) is Marked and answer.is_known
    if is_known:
        target.copy_(answer.values)
    return is_known


def _as_written(call: OperatorCall, answer: Any, target: KnownPart) -> KnownPart | None:
    """Return the answer of an operator as the new value of ``target``, if torch could write it there."""
    if type(answer) is Tensor:
        answer = Marked(answer, None, target.tokens, None)
    if not isinstance(answer, (Packed, Marked)) or answer.shape != target.shape:
        return None
    dtype = target.like.dtype
    if answer.like.dtype != dtype:
        if not (dtype.is_floating_point and answer.like.is_floating_point()):
            return None
        if isinstance(answer, Packed):
            answer = answer.with_rows(call.rows(lambda _, rows: rows.to(dtype), answer.rows), None)
        else:
            answer = Marked(answer.values.to(dtype), answer.unknown, answer.tokens, None)
    written: KnownPart = answer
    written.strides = target.strides
    return written


def _on_true_values(
    func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], operator: Any, *, keeps_lazy: bool = False
) -> Any:
    """Run a call with the true tensors. With ``keeps_lazy``, only those that are settled are replaced at first."""
    substitute_of: dict[int, Substitute] = {}

    def true_value(tensor: Substitute) -> Tensor:
        if keeps_lazy and type(tensor) is LazyTensor and tensor.cell.value is None:
            return tensor
        value = tensor.plain(operator)
        substitute_of[id(value)] = tensor
        return value

    plain_args, plain_kwargs = replaced((args, kwargs), true_value)
    if keeps_lazy and substitutes_in((plain_args, plain_kwargs)):
        result = run_lazily(func, plain_args, plain_kwargs, operator)
    else:
        result = run_on_ordinary(func, plain_args, plain_kwargs)
    if func is Tensor.detach and type(args[0]) is LazyTensor and type(result) is Tensor:
        # ``nn.Parameter`` requires that this keeps the type.
        part = Marked(result, None, args[0].part.tokens, strides_of(result)).without_values()
        return LazyTensor.of(part, args[0].tape, Cell(result))
    if type(result) is tuple:
        return tuple(substitute_of.get(id(item), item) for item in result)
    return substitute_of.get(id(result), result)  # an operator that returns its operand keeps doing so
