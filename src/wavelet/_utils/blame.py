"""Decides from a traceback whether an exception comes from Wavelet's own code or from the user's.

The innermost frame decides, with three exceptions:

1. Torch, NumPy and the standard library act for their caller, so their frames are passed over.
2. A call through `delegate` is made for the user. If it passes on an operator that Wavelet has intercepted, the blame
   goes to whoever called that operator, which may be Wavelet again.
3. A ``raise`` statement of ours is a deliberate message, such as one about a bad argument, and no fault.

For example, a mask that does not fit a microbatch gives the frames ``Model.forward``, ``Sandbox.__torch_dispatch__``,
``delegate`` and ``torch._ops``. The last three are passed over, and the error is the user's.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Callable
from types import TracebackType
from typing import Any, TypeVar

_Result = TypeVar("_Result")
_LIBRARIES = frozenset({"torch", "numpy", *sys.stdlib_module_names})
_INTERCEPTORS = ("__torch_function__", "__torch_dispatch__")
_LIKE_USER_CODE = ("wavelet.jobs.", "wavelet.tools.")
"""The packages with the built-in models and losses, which the engine treats like any user's code."""


def delegate(function: Callable[..., _Result], /, *args: Any, **kwargs: Any) -> _Result:
    """Call the user's code, or an operator or backward on its behalf, so that errors are not blamed on Wavelet."""
    return function(*args, **kwargs)


def is_raised_by_wavelet(error: BaseException) -> bool:
    """Whether an exception has escaped from Wavelet's own code by accident."""
    entries = _entries(error)
    if isinstance(error, Warning) or not entries:  # the user's filter has turned a warning into an error
        return False
    is_delegated = False
    for entry in reversed(entries):
        code, module = entry.tb_frame.f_code, _module_of(entry)
        is_innermost = entry is entries[-1]
        if code is delegate.__code__:
            is_delegated = True
        elif module.partition(".")[0] in _LIBRARIES:
            continue
        elif not module.startswith("wavelet.") or module.startswith(_LIKE_USER_CODE):
            return False
        elif is_delegated:
            is_delegated = code.co_name not in _INTERCEPTORS
        elif is_innermost:
            return isinstance(error, AssertionError) or not _is_raise_statement(entry)
        elif not code.co_flags & inspect.CO_GENERATOR:  # a context manager only lets the exception through
            return True
    return False


def place_of(error: BaseException) -> str:
    """Return the module and the line of the innermost frame of Wavelet's in a traceback, for a bug report."""
    own = [entry for entry in _entries(error) if _module_of(entry).startswith("wavelet.")]
    entry = next(entry for entry in reversed(own) if entry.tb_frame.f_code is not delegate.__code__)
    return f"{_module_of(entry)}, line {entry.tb_lineno}"


def _entries(error: BaseException) -> list[TracebackType]:
    entries, entry = [], error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    return entries


def _module_of(entry: TracebackType) -> str:
    return str(entry.tb_frame.f_globals.get("__name__"))


def _is_raise_statement(entry: TracebackType) -> bool:
    return dis.opname[entry.tb_frame.f_code.co_code[entry.tb_lasti]] == "RAISE_VARARGS"
