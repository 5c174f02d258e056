"""Runs torch's own operators on hidden tensors, if `wavelet.devices.convolutional.safe` lists them."""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from wavelet._utils._torch.tensors import is_plain_memory, version_of
from wavelet.devices.convolutional.safe import COMBINING, SAFE, SPLITS, SUMS, is_safe_call
from wavelet.devices.convolutional.strides import has_usual_order, is_channels_last, with_usual_strides
from wavelet.tape.auditing import audit
from wavelet.tape.forward import ForwardPass
from wavelet.tape.images.gradients import Gradients
from wavelet.tape.images.hidden import HiddenImages
from wavelet.tape.images.tensor import ImageTensor, has_two_layouts, hidden_state, hide
from wavelet.tape.kernels.dropout import takes_dropout
from wavelet.tape.lazy.substitute import replaced

OPERATORS = SAFE - {torch.conv2d, torch.conv_transpose2d}
"""Torch's node would give the weight of a convolution a channels-last gradient, so those always get ours."""
_NORMS = F.batch_norm, F.group_norm
_JOINS = torch.cat, torch.concat
_SAVING_NOTHING = frozenset({torch.add, Tensor.add, Tensor.add_, *_JOINS, torch.mean, Tensor.mean})
"""The usual readers of a normalized tensor whose nodes save neither an operand nor the result."""
_SETTINGS = frozenset({int, float, bool, str, type(None)})
"""The types of most arguments. ``isinstance`` is slow to find that a value is not a tensor."""


def run_safely(forward: ForwardPass, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return the result of a call, or None if its operands must be exposed."""
    states = _hidden_operands(func, args, kwargs) if func in OPERATORS else None
    if not states:
        return None
    first = states[0]
    plain_args, plain_kwargs = replaced((args, kwargs), _values_of)
    if not is_safe_call(func, plain_args, plain_kwargs) or not _avoids_faults(func, first, kwargs):
        return None
    if func in SPLITS:
        return _split(first, func, plain_args, plain_kwargs)

    wanted = _in_plain_layout(func, plain_args, plain_kwargs) if forward.is_audited and func in SUMS else None
    version = version_of(first.values)
    result = forward.run(func, plain_args, plain_kwargs) if func is F.dropout else func(*plain_args, **plain_kwargs)
    if result is NotImplemented:  # Python goes on to ask the other operand
        return result
    if wanted is not None:
        audit.compare(func, result, wanted, ImageTensor.switch)
    if result is first.values and version_of(result) == version:  # as for a cast to the same dtype
        return args[0]

    is_saved = func not in _SAVING_NOTHING
    for state in states:
        state.read(is_saved=is_saved)
    if result is first.values:
        first.origin, first.is_read = None, False
        return args[0]
    if func in _NORMS and 1 in result.shape and result.grad_fn is not None:
        # BatchNorm's backward misreads a gradient that has an unusual stride for a size of one.
        result.grad_fn.register_prehook(_all_with_usual_strides)
    return hide(result, is_converted=True, is_saved=is_saved) if first.is_converted else result


def _hidden_operands(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[HiddenImages] | None:
    """Return the states of the hidden operands, if the plain loop's result has the same layout as all of them."""
    if not args or (func not in COMBINING and hidden_state(args[0]) is None):
        return None
    states, others = [], []
    for tensor in _tensors_in((*args, *kwargs.values())):
        if type(tensor) is not ImageTensor:
            others.append(tensor)
        elif (state := hidden_state(tensor)) is not None:
            states.append(state)
        else:
            others.append(tensor.plain(func))
    if not states or any(state.is_converted != states[0].is_converted for state in states):
        return None
    if not states[0].is_converted:
        return states if all(map(is_plain_memory, others)) else None
    return states if all(_may_join(func, other) for other in others) else None


def _may_join(func: Any, other: Tensor) -> bool:
    """Whether an ordinary operand leaves the plain loop's result contiguous, and gets the plain loop's gradient.

    The strides of that gradient follow those of the result's, unless it is summed over the channels or the pixels.
    """
    if not has_usual_order(other):
        return False
    if not other.requires_grad or not torch.is_grad_enabled():
        return True
    return func not in _JOINS and not has_two_layouts(torch.Size((1, 1, 1, 1, *other.shape)[-4:]))


def _avoids_faults(func: Any, first: HiddenImages, kwargs: dict[str, Any]) -> bool:
    """Whether a listed operator is also right in this call, which depends on more than its options."""
    images = first.values
    if (first.whole is not None or first.parts) and (func in SPLITS or _may_write(func, kwargs)):
        return False  # autograd would note the strides of the views
    if not first.is_converted:
        return func not in SPLITS  # a view must be hidden, and exposing these images costs nothing
    if func is F.dropout:  # torch's own draws its mask in the order of the memory
        return not kwargs["training"] or kwargs["p"] == 0 or takes_dropout(images)
    if func is F.group_norm and torch.is_grad_enabled() and not images.requires_grad:
        return False  # its backward crashes on channels-last images that need no gradient
    return func not in _NORMS or is_channels_last(images)


def _may_write(func: Any, kwargs: dict[str, Any]) -> bool:
    name: str = func.__name__
    return bool(kwargs.get("inplace")) or (name.endswith("_") and not name.endswith("__"))


def _split(whole: HiddenImages, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Tensor, ...] | None:
    views = func(*args, **kwargs)
    if not all(has_two_layouts(view.shape) for view in views):
        return None
    shape = whole.read(is_saved=True).shape
    dim = next((dim for dim, size in enumerate(views[0].shape) if size < shape[dim]), 0)
    parts, start = [], 0
    for view in views:
        parts.append(ImageTensor.of(whole.part(view, dim, start)))
        start += view.size(dim)
    return tuple(parts)


@torch.no_grad()
def _in_plain_layout(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run a call on contiguous copies, which also leaves running statistics as they are."""
    copies = [arg.clone(memory_format=torch.contiguous_format) if isinstance(arg, Tensor) else arg for arg in args]
    return func(*copies, **kwargs)


def _values_of(images: ImageTensor) -> Tensor:
    return images.state.values


def _tensors_in(values: Iterable[Any]) -> list[Tensor]:
    tensors = []
    for value in values:
        if type(value) in _SETTINGS:
            continue
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, (tuple, list)):
            tensors += _tensors_in(value)
    return tensors


def _all_with_usual_strides(gradients: Gradients) -> Gradients:
    return tuple(
        with_usual_strides(gradient) if gradient is not None and is_plain_memory(gradient) else gradient
        for gradient in gradients
    )
