"""Telling a tool's own methods from what users and other libraries have put around them or in their place."""

from __future__ import annotations

import dis
import inspect
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any

_WITH_SUPER = frozenset({"super", "__class__", "maybe_activation_offload_context"})
"""What a method names that only calls its base's. The last is TRL's, and with offloading Wavelet stands aside."""
_ACTING = ("BINARY", "INPLACE", "UNARY", "COMPARE", "FOR_ITER", "DELETE_ATTR", "DELETE_SUBSCR")
_STORING = ("STORE_ATTR", "STORE_DEREF", "STORE_GLOBAL", "STORE_SUBSCR")
_CALLING = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX", "CALL_METHOD"})
"""The instructions that compute, assign and call, in Python 3.10 and later."""


def is_defined_in(method: Any, package: str) -> bool:
    """Whether a method is a package's own. A wrapper copies the ``__module__`` of a function, but not its globals."""
    function = getattr(method, "__func__", method)
    return isinstance(function, FunctionType) and function.__globals__.get("__name__", "").startswith(f"{package}.")


def is_original(method: Any, package: str) -> bool:
    """Whether it is a package's own, or a wrapper that only passes the call on."""
    function = getattr(method, "__func__", method)
    if is_defined_in(function, package):
        return True
    if not isinstance(function, FunctionType) or not only_passes_on(function.__code__):
        return False
    variables = inspect.getclosurevars(function)
    callees = filter(callable, (*variables.nonlocals.values(), *variables.globals.values()))
    return all(isinstance(callee, type) or is_original(callee, package) for callee in callees if callee is not function)


@lru_cache
def only_passes_on(code: CodeType) -> bool:
    """Whether a function makes one call, and does nothing before or after it."""
    operations = [instruction.opname for instruction in dis.get_instructions(code)]
    if any(operation.startswith((*_ACTING, *_STORING)) for operation in operations):
        return False
    if "super" in code.co_names:
        return _WITH_SUPER.issuperset({*code.co_names, *code.co_freevars} - {code.co_name})
    has_context = any("WITH" in operation for operation in operations)
    return sum(operation in _CALLING for operation in operations) == 1 and not has_context
