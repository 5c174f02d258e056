"""Lets ``type(output)`` in a forward hook say ``torch.Tensor`` of a substitute, as it does in the plain loop.

Hooks often tell a tensor from a tuple in that way. No class can change what ``type`` answers, and giving each hook
ordinary tensors would end the skipping. So Python reports the calls that a hook makes, and for the duration of a call
of ``type`` the substitute has the class ``Tensor``.
"""

import sys
import threading
from contextlib import ExitStack
from functools import partial
from sys import monitoring
from types import CodeType, FunctionType, MethodType
from typing import Any

from torch import Tensor

from wavelet._utils._torch.ambient import never_compiled
from wavelet._utils._torch.patches import Patch
from wavelet.tape.lazy.substitute import Substitute

_UNASSIGNED_TOOLS = 3, 4
"""Python sets its other numbers aside for debuggers, coverage, profilers and optimizers."""
_NEEDING_TRUE_TYPES = frozenset({"torch", "wavelet", *sys.stdlib_module_names})
_set_class = vars(object)["__class__"].__set__


class _Monitor(threading.local):
    """The state of the monitoring.

    Attributes:
        tool: Wavelet's number in `sys.monitoring`, for all threads; None while it has none.
        disguised: The substitute that this thread is passing to ``type``, and its true class.
    """

    tool: int | None = None
    disguised: tuple[Substitute, type] | None = None


_monitor = _Monitor()


def watch(function: Any) -> None:
    """Have Python report the calls of a hook, or of a function that a hook is about to call."""
    while type(function) in (partial, MethodType):
        function = function.func if type(function) is partial else function.__func__
    if type(function) is not FunctionType:
        function = type(function).__call__
    if type(function) is FunctionType and (tool := _Monitor.tool) is not None:
        is_watched = monitoring.get_local_events(tool, function.__code__)
        if not is_watched and function.__globals__.get("__name__", "").partition(".")[0] not in _NEEDING_TRUE_TYPES:
            _watch_code(tool, function.__code__)


def _watch_code(tool: int, code: CodeType) -> None:
    monitoring.set_local_events(tool, code, monitoring.events.CALL)
    for constant in code.co_consts:
        if type(constant) is CodeType:  # a generator expression runs without a call of its own
            _watch_code(tool, constant)


@never_compiled(callees_too=True)
def _before_call(_code: CodeType, _offset: int, function: Any, argument: Any) -> None:
    if function is not type:
        watch(function)
    elif issubclass(type(argument), Substitute):
        _monitor.disguised = argument, type(argument)
        _set_class(argument, Tensor)


@never_compiled(callees_too=True)
def _after_call(_code: CodeType, _offset: int, function: Any, _argument: Any) -> None:
    if function is type and _monitor.disguised is not None:
        _set_class(*_monitor.disguised)
        _monitor.disguised = None


def _install(stack: ExitStack) -> None:
    _Monitor.tool = tool = next((tool for tool in _UNASSIGNED_TOOLS if monitoring.get_tool(tool) is None), None)
    if tool is None:
        return
    monitoring.use_tool_id(tool, "wavelet")
    stack.callback(monitoring.free_tool_id, tool)
    stack.callback(setattr, _Monitor, "tool", None)
    monitoring.register_callback(tool, monitoring.events.CALL, _before_call)
    for event in monitoring.events.C_RETURN, monitoring.events.C_RAISE:
        monitoring.register_callback(tool, event, _after_call)


TYPES_IN_HOOKS = Patch("types in hooks", _install)
