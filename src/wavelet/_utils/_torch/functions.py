"""Intercepts the ``apply`` of custom autograd functions, also where the program has stored it."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import BuiltinMethodType, MethodType, ModuleType
from typing import Any

from torch.autograd.function import Function, FunctionMeta, _SingleLevelFunction

from wavelet._utils._torch.patches import Patch, lend_attribute

type FunctionInterceptor = Callable[[Any, type, tuple[Any, ...], dict[str, Any]], Any]
"""Takes a callable that applies a custom function, that function, and its arguments. It must run the call."""

_APPLY_IS_IN_PYTHON = isinstance(vars(Function)["apply"], classmethod)
"""Up to torch 2.13 it ends in its base class's ``apply``, so a patch there also sees an ``apply`` that was stored."""
_interceptor: FunctionInterceptor | None = None


@contextmanager
def intercepting_functions(interceptor: FunctionInterceptor) -> Iterator[None]:
    """Send the calls of all threads to an interceptor. There is only one, that of the patch ``tape``."""
    global _interceptor
    with APPLY.applied():
        _interceptor = interceptor
        try:
            yield
        finally:
            _interceptor = None


def _install(stack: ExitStack) -> None:
    owner = _SingleLevelFunction if _APPLY_IS_IN_PYTHON else Function
    original = next(vars(kind)["apply"] for kind in owner.__mro__ if "apply" in vars(kind))

    def apply(function: type, /, *args: Any, **kwargs: Any) -> Any:
        run = original.__get__(None, function)
        interceptor = _interceptor  # another thread may end the interception
        return run(*args, **kwargs) if interceptor is None else interceptor(run, function, args, kwargs)

    lend_attribute(stack, owner, "apply", classmethod(apply))
    if not _APPLY_IS_IN_PYTHON:
        for module, name, function in _stored_applies():
            lend_attribute(stack, module, name, MethodType(apply, function))


def _stored_applies() -> list[tuple[ModuleType, str, type]]:
    """Return the module, the name and the custom function of each global such as ``rounded = Round.apply``."""
    modules = [module for module in list(sys.modules.values()) if type(module) is ModuleType]
    return [
        (module, name, value.__self__)
        for module in modules
        for name, value in list(vars(module).items())
        if type(value) is BuiltinMethodType and isinstance(value.__self__, FunctionMeta) and value.__name__ == "apply"
    ]


APPLY = Patch("apply", _install)
"""An ``apply`` that the program stores while this is installed reaches all later interceptors."""
