"""Finds an operator that the program has replaced by assigning to ``torch``, its ``functional`` or its ``Tensor``.

Torch names an operator to a function mode or a tensor subclass by looking it up again, so the replacement would run a
second time from inside itself. Wavelet's own calls would reach it too.
"""

from operator import attrgetter
from types import BuiltinFunctionType, FunctionType, MethodDescriptorType
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

_OPERATORS = {name for name in dir(torch._C._VariableFunctions) if not name.startswith("_")}
_FUNCTIONS = {name for name, value in vars(F).items() if callable(value) and name.islower() and name[0] != "_"}
_NAMES = [
    *(f"nn.functional.{name}" for name in sorted(_FUNCTIONS)),
    *(f"Tensor.{name}" for name in sorted(_OPERATORS) if hasattr(Tensor, name)),
    *(name for name in sorted(_OPERATORS) if name in vars(torch)),
]
_look_up_all = attrgetter(*_NAMES)
_last_answer: tuple[tuple[Any, ...], str] = (), ""
"""Comparing the operators with those of the last forward is much faster than examining them."""


def replaced_operator() -> str:
    """Return the full name of one such operator, or an empty text."""
    global _last_answer
    if (operators := _look_up_all(torch)) != _last_answer[0]:
        replaced = (f"torch.{name}" for name, value in zip(_NAMES, operators, strict=True) if _is_foreign(value))
        _last_answer = operators, next(replaced, "")
    return _last_answer[1]


def _is_foreign(value: Any) -> bool:
    if type(value) is FunctionType:  # `functools.wraps` would fake the attribute `__module__`
        return value.__globals__.get("__name__", "").partition(".")[0] not in ("torch", "wavelet")
    return callable(value) and not isinstance(value, (BuiltinFunctionType, MethodDescriptorType))
