"""The tables of rules. A rule is a function with the operator's own parameters, after the `OperatorCall`:

```python
@rule("glu")
def glu(call, input, dim=-1):
    part = input.part
    if type(part) is not Packed or (dim := part.dim_in_rows(dim)) is None:
        return None
    return part.with_rows(call.rows(lambda _, rows: F.glu(rows, dim), part.rows), call.strides_of_copy())
```

It returns what is known of the result: a `Packed` or `Marked` part, an ordinary tensor, or a tuple of these. It returns
None if it is unsure. A call that does not fit its parameters, or for which it raises, goes to the next rule, and at
last to torch. So a rule need not check what torch checks on the rows, and it must draw its random numbers last.
"""

from collections.abc import Callable
from types import FunctionType
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

Rule = Callable[..., Any]

RULES: dict[Any, list[Rule]] = {}
"""The rules of each operator, in the order in which they are asked."""
LIBRARY_RULES: dict[str, list[Rule]] = {}
"""The rules of other libraries' functions, which need not be imported, by their `library_name`. Unlike the others,
these rules get arguments of any type."""
OUT_OF_PLACE: dict[Any, Any] = {}
"""For each operator that writes to its first argument, one that returns the written value instead."""

_PYTHON_OPERATORS = "and or xor invert eq rsub rdiv floordiv pow rpow getitem"
"""Those that reach a lazy tensor as themselves. Torch passes the others on as methods, such as ``+`` as ``add``."""
_CALLING_METHODS = F.tanh, F.sigmoid
"""These only call the method of the same name."""


def named(names: str) -> list[Any]:
    """Return the functions, methods and Python operators that torch has under some names."""
    found = [getattr(space, name, None) for name in names.split() for space in (torch, Tensor, F)]
    found += [getattr(Tensor, f"__{name}__", None) for name in names.split() if name in _PYTHON_OPERATORS.split()]
    return [operator for operator in dict.fromkeys(found) if callable(operator) and operator not in _CALLING_METHODS]


def rule[Registered: Rule](names: str = "", *operators: Any) -> Callable[[Registered], Registered]:
    """Register a rule for torch's operators with these ``names``, and for further ``operators``."""

    def register(function: Registered) -> Registered:
        for operator in (*named(names), *operators):
            RULES.setdefault(operator, []).append(function)
        return function

    return register


def library_rule[Registered: Rule](*names: str) -> Callable[[Registered], Registered]:
    """Register a rule for the functions of other libraries with these names."""

    def register(function: Registered) -> Registered:
        for name in names:
            LIBRARY_RULES.setdefault(name, []).append(function)
        return function

    return register


def library_name(function: Any) -> str:
    """Return a name such as ``"trl.ChunkedLogProbFunction"`` for a class, a function or a custom operator."""
    package = (getattr(function, "__module__", None) or "").removeprefix("torch._ops.").partition(".")[0]
    return f"{package}.{getattr(function, '__name__', '')}"


def _body_of(function: Any) -> Any:
    """Return a copy of one of torch's Python functions that runs its operators, where the original would dispatch."""
    never = dict.fromkeys(("has_torch_function", "has_torch_function_variadic"), lambda *_: False)
    body = FunctionType(function.__code__, {**function.__globals__, **never}, function.__name__, function.__defaults__)
    body.__kwdefaults__ = function.__kwdefaults__
    return body


COMPOSITES = {
    function: _body_of(function) for function in (F.multi_head_attention_forward, F.normalize, F.linear_cross_entropy)
}
"""Python functions that need no rule of their own, since the operators in their bodies have rules and kernels."""
