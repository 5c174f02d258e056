"""Private parts of `torch.nn`."""

import operator
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack
from functools import lru_cache, wraps
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.patches import NoticingPatch, lend_attribute

BatchNorm = nn.modules.batchnorm._BatchNorm
Loss = nn.modules.loss._Loss
RNN_WEIGHT_LISTS = "_flat_weights", "_flat_weight_refs"
"""The attributes in which an RNN lists its weights. Its forward renews them if it finds other weights."""
_CALLS = frozenset({"__call__", "_wrapped_call_impl", "call_module"})
"""The names of ``Module.__call__`` in torch, and in our patches of it."""
member_tables = operator.attrgetter("_modules", "_parameters", "_buffers")
"""Returns the dicts that hold a module's children, parameters and buffers."""
_backward_hook_tables = operator.attrgetter("_backward_hooks", "_backward_pre_hooks")


def directly_run_module() -> nn.Module | None:
    """Return the outermost module that is running on this thread, if it was not called, as in ``model.forward(x)``."""
    frame, module = sys._getframe().f_back, None
    while frame is not None:
        code = frame.f_code
        if code.co_varnames[:1] == ("self",) and issubclass(type(owner := frame.f_locals.get("self")), nn.Module):
            module = None if code.co_name in _CALLS else owner
        frame = frame.f_back
    return module


def has_forward_hooks(module: nn.Module) -> bool:
    """Return whether a hook runs before or after the module's forward."""
    return bool(module._forward_hooks or module._forward_pre_hooks)


def forward_hooks_of(module: nn.Module) -> tuple[Any, ...]:
    """Return the hooks that run before or after the module's forward, including those for all modules."""
    every = nn.modules.module
    before_all, after_all = every._global_forward_pre_hooks, every._global_forward_hooks
    if not (module._forward_hooks or module._forward_pre_hooks or before_all or after_all):
        return ()
    return (
        *before_all.values(),
        *module._forward_pre_hooks.values(),
        *after_all.values(),
        *module._forward_hooks.values(),
    )


def hook_tables(module: nn.Module) -> tuple[dict[int, Any], ...]:
    """Return the dicts that hold the module's forward and backward hooks."""
    return module._forward_pre_hooks, module._forward_hooks, module._backward_pre_hooks, module._backward_hooks


def buffer_table(module: nn.Module) -> dict[str, Tensor | None]:
    """Return the dict that holds the module's own buffers."""
    return module._buffers


def parameter_table(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Return the dict that holds the module's own parameters."""
    return module._parameters


def child_table(module: nn.Module) -> dict[str, nn.Module | None]:
    """Return the dict that holds the module's children."""
    return module._modules


def any_has_backward_hooks(modules: Iterable[nn.Module]) -> bool:
    """Return whether any module `has_backward_hooks`. Each step asks that, so it makes no Python call for a module."""
    return any(map(any, map(_backward_hook_tables, modules)))


def has_any_hooks(module: nn.Module) -> bool:
    """Whether a call of this module alone runs a hook, of its own or of all modules."""
    return any(hook_tables(module)) or has_global_hooks()


def has_global_hooks() -> bool:
    """Whether a hook runs for each call of any module."""
    every = nn.modules.module
    forward_tables = every._global_forward_pre_hooks, every._global_forward_hooks
    return any((*forward_tables, every._global_backward_pre_hooks, every._global_backward_hooks))


@lru_cache(maxsize=1024)
def is_cache(kind: type) -> bool:
    """Whether this is one of the caches of transformers, whose versions pass them under several names."""
    return any(base.__name__ == "Cache" and base.__module__.startswith("transformers.") for base in kind.__mro__)


def without_forward_hooks(stack: ExitStack, module: nn.Module, is_hidden: Callable[[Any], bool]) -> None:
    """Take some of the hooks that follow a module's forward away, until ``stack`` closes."""
    hooks = module._forward_hooks
    if hooks and any(map(is_hidden, hooks.values())):
        stack.callback(vars(module).__setitem__, "_forward_hooks", hooks)
        vars(module)["_forward_hooks"] = type(hooks)((key, hook) for key, hook in hooks.items() if not is_hidden(hook))


def noticing_module_calls(notice: Callable[[nn.Module], object]) -> AbstractContextManager[None]:
    """Call ``notice`` with each module that this thread calls outside of compiled code."""
    return _PATCH.reporting_to(notice)


def _install(stack: ExitStack) -> None:
    original = nn.Module.__call__

    def call_module(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            for notice in _PATCH.listeners:
                notice(module)
        return original(module, *args, **kwargs)

    lend_attribute(stack, nn.Module, "__call__", call_module)


_PATCH = NoticingPatch("module calls", _install)


def before_saving_or_loading(stack: ExitStack, notice: Callable[[nn.Module], None]) -> None:
    """Until ``stack`` closes, call ``notice`` with each module whose state is taken, loaded, pickled or copied."""

    def noticing(original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def method(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            notice(module)
            return original(module, *args, **kwargs)

        return method

    for name in "state_dict", "load_state_dict", "__getstate__":
        lend_attribute(stack, nn.Module, name, noticing(getattr(nn.Module, name)))
