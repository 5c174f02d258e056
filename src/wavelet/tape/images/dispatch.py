"""Runs an operator on image tensors, in the first of these ways that applies:

1. A question about the shape, the dtype or the like is answered from the hidden values.
2. Inside an optimized forward, a kernel or a safe operator of torch's takes the hidden values.
3. The tensors are exposed, and the operator runs as it would on ordinary ones.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.ambient import dynamo_callback, has_usual_dispatch, never_compiled
from wavelet._utils._torch.dropped_arguments import with_dropped_arguments
from wavelet._utils._torch.tensors import version_of
from wavelet.tape.errors import LazyTensorError
from wavelet.tape.forward import here, run_on_ordinary
from wavelet.tape.images import convolution, normalization, pooling  # noqa: F401  (they register their handlers)
from wavelet.tape.images.gradients import in_usual_order, prepare_for_hooks
from wavelet.tape.images.hidden import HiddenImages
from wavelet.tape.images.operands import HANDLERS, may_hide
from wavelet.tape.images.safe_operators import OPERATORS, run_safely
from wavelet.tape.images.tensor import ImageTensor, hidden_state
from wavelet.tape.lazy.substitute import Substitute, replaced, substitutes_in
from wavelet.tape.savings import name_of

_PROPERTIES = "ndim dtype device layout requires_grad is_leaf is_cpu is_cuda is_mps is_xpu is_meta is_nested is_sparse"
_METADATA = frozenset(
    {
        *(Tensor.size, Tensor.numel, torch.numel, Tensor.nelement, Tensor.ndimension, Tensor.__len__),
        *(Tensor.is_floating_point, torch.is_floating_point, Tensor.is_complex, torch.is_complex, Tensor.element_size),
        *(Tensor.is_inference, Tensor.get_device, *(getattr(Tensor, name).__get__ for name in _PROPERTIES.split())),
    }
)
"""The questions whose answers are the same in any layout."""
_GET_NODE = Tensor.grad_fn.__get__  # type: ignore[union-attr]


@never_compiled(callees_too=False)
def _torch_function(_: type, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    return _dispatch(func, args, with_dropped_arguments(func, kwargs), is_compiled=bool(dynamo_callback()))


# The handlers make image tensors, so the class cannot import them.
ImageTensor.__torch_function__ = classmethod(_torch_function)  # type: ignore[assignment]


@never_compiled(callees_too=True)
def _dispatch(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_compiled: bool) -> Any:
    if args and func in _METADATA and type(args[0]) is ImageTensor:
        return func(args[0].state.values, *args[1:], **kwargs)
    if func is Tensor.contiguous and len(args) == 1 and not kwargs:
        state = hidden_state(args[0])
        if state is not None and state.is_converted and state.whole is None:
            return args[0]
    forward = here.forward
    is_known = func in OPERATORS or func in HANDLERS
    if is_known and forward is not None and not is_compiled and has_usual_dispatch() and may_hide():
        for handler in (*HANDLERS.get(func, ()), run_safely):
            if (result := handler(forward, func, args, kwargs)) is not None:
                return result
    return _on_exposed_values(func, args, kwargs, is_compiled=is_compiled)


def _on_exposed_values(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_compiled: bool) -> Any:
    substitute_of: dict[int, Substitute] = {}

    def exposed(tensor: Substitute) -> Tensor:
        if type(tensor) is not ImageTensor:
            return tensor
        values = tensor.plain(func)
        substitute_of[id(values)] = tensor
        return values

    plain_args, plain_kwargs = replaced((args, kwargs), exposed)
    if not substitute_of:
        raise LazyTensorError(f"{name_of(func)} gets an activation in an unusual container", ImageTensor.switch)
    has_lazy_operand = bool(substitutes_in((plain_args, plain_kwargs)))
    if is_compiled or has_lazy_operand:
        result = func(*plain_args, **plain_kwargs)
    else:
        result = run_on_ordinary(func, plain_args, plain_kwargs)

    if func is torch.autograd.grad:
        return _as_hooks_would_get(result, args[1])
    if func == _GET_NODE and result is not None and _is_as_exposed(args[0].state):
        prepare_for_hooks(result, is_converted=args[0].state.is_converted)
    if func is Tensor.detach and type(result) is Tensor:  # ``nn.Parameter`` requires that this keeps the type
        state = HiddenImages(result, is_converted=False)
        state.expose()
        return ImageTensor.of(state)
    return substitute_of.get(id(result), result)  # an operator that returns its operand keeps doing so


def _as_hooks_would_get(gradients: Sequence[Tensor | None], inputs: Sequence[Any]) -> tuple[Tensor | None, ...]:
    """``autograd.grad`` takes the gradient of a tensor before its hooks run, if the backward goes on beyond it."""
    results = list(gradients)
    for place, tensor in enumerate(inputs):
        if type(tensor) is ImageTensor and tensor.state.is_converted and tensor.state.is_read:
            results[place] = in_usual_order(results[place])
    return tuple(results)


def _is_as_exposed(state: HiddenImages) -> bool:
    """Whether the tensor still has the node that made its hidden values."""
    return version_of(state.values) == state.exposed_version
