"""What a script's step may do to a gradient without waiting for it: measure it, scale it and clear it.

A rule defers the very operator that the script has called. So a rank that has waited computes the same bits.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import repeat
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet._utils._torch.clipping import check_and_unscale_
from wavelet.exact_waves.arrival import RULES, Rule, gradient_behind
from wavelet.exact_waves.norms import as_tensor

_EUCLIDEAN = (None, 2, "fro")
_ONE_BY_ONE: dict[Any, Any] = {foreach.mul_: Tensor.mul_, foreach.div_: Tensor.div_}
"""On a CPU, torch runs these operators on lists as loops too."""


def _rule(*functions: Any) -> Callable[[Rule], Rule]:
    def register(rule: Rule) -> Rule:
        RULES.update(dict.fromkeys(functions, rule))
        return rule

    return register


@_rule(Tensor.detach, Tensor.data.__get__)  # type: ignore[attr-defined]
def _alias(_: Any, tensor: Tensor) -> Any:
    if (gradient := gradient_behind(tensor)) is None:
        return NotImplemented
    alias = gradient.values.data
    gradient.arrival.withhold_gradient(alias, gradient)
    return alias


@_rule(torch.linalg.vector_norm, torch.linalg.norm, torch.norm, Tensor.norm)
def _norm(function: Any, *args: Any, **kwargs: Any) -> Any:
    tensor = args[0] if args else None
    order = args[1] if len(args) > 1 else kwargs.get("ord", kwargs.get("p"))
    further = [*args[2:], *(value for name, value in kwargs.items() if name not in ("ord", "p"))]
    gradient = gradient_behind(tensor)
    if gradient is None or not math.isfinite(gradient.norm):
        return NotImplemented
    is_plain = order in _EUCLIDEAN and all(option is None or option is False for option in further)
    is_of_matrix = function is torch.linalg.norm and order is not None  # where 2 means the largest singular value
    return as_tensor(gradient.norm, gradient.values) if is_plain and not is_of_matrix else NotImplemented


@_rule(foreach.norm)
def _norms(_: Any, tensors: Sequence[Tensor], ord: Any = 2, dtype: torch.dtype | None = None) -> Any:
    return tuple(torch.linalg.vector_norm(tensor, ord, dtype=dtype) for tensor in tensors)


@_rule(Tensor.mul_, Tensor.div_)
def _scale(function: Any, tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
    gradient = gradient_behind(tensor)
    if gradient is None or kwargs or len(args) != 1 or not _is_number(factor := args[0]):
        return NotImplemented
    number = float(factor)
    if number == 0 and function is Tensor.div_:
        return NotImplemented
    if number != 1:
        gradient.norm = gradient.norm * abs(number) if function is Tensor.mul_ else gradient.norm / abs(number)
        held = factor.clone() if isinstance(factor, Tensor) else factor
        gradient.arrival.defer(partial(function, gradient.values, held))
    return tensor


@_rule(*_ONE_BY_ONE)
def _scale_each(function: Any, tensors: Sequence[Tensor], *args: Any, **kwargs: Any) -> Any:
    if kwargs or len(args) != 1:
        return NotImplemented
    is_list = isinstance(factors := args[0], (list, tuple))
    for tensor, factor in zip(tensors, factors if is_list else repeat(factors), strict=is_list):
        _ONE_BY_ONE[function](tensor, factor)
    return tensors


@_rule(Tensor.zero_)
def _clear(_: Any, tensor: Tensor) -> Any:
    if (gradient := gradient_behind(tensor)) is None:
        return NotImplemented
    gradient.norm = 0.0
    gradient.arrival.defer(gradient.values.zero_)
    return tensor


@_rule(foreach.zero_)
def _clear_each(_: Any, tensors: Sequence[Tensor]) -> Any:
    for tensor in tensors:
        tensor.zero_()
    return tensors


@_rule(check_and_unscale_)
def _unscale(_: Any, tensors: Sequence[Tensor], found_inf: Tensor, inverse_scale: Tensor) -> Any:
    """A gradient with a finite norm has only finite elements. After an overflow there is no step to overlap."""
    pairs = [(tensor, gradient_behind(tensor)) for tensor in tensors]
    arriving = [gradient for _, gradient in pairs if gradient is not None]
    if not all(math.isfinite(gradient.norm) for gradient in arriving) or not _is_number(inverse_scale):
        return NotImplemented
    if complete := [tensor for tensor, gradient in pairs if gradient is None]:
        check_and_unscale_(complete, found_inf, inverse_scale)
    held, unread_flag, number = inverse_scale.clone(), found_inf.clone(), float(inverse_scale)
    for gradient in arriving if number != 1 else ():
        gradient.norm *= abs(number)
        gradient.arrival.defer(partial(check_and_unscale_, [gradient.values], unread_flag, held))
    return None


def _is_number(factor: object) -> bool:
    if type(factor) is Tensor:
        return factor.dim() == 0 and factor.is_cpu and not factor.requires_grad and not factor.is_complex()
    return isinstance(factor, (int, float))
