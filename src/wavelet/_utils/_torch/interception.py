"""Intercepts what a ``TorchFunctionMode`` does not see: activation checkpointing and custom autograd functions."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, Protocol

import torch
from torch.autograd import Function, forward_ad
from torch.utils import checkpoint

from wavelet._utils._torch.patches import Patch, wrap_attribute
from wavelet._utils.blame import delegate

without_modes = torch._C.DisableTorchFunction
outside_transforms = torch._C._DisableFuncTorch
is_in_transform = torch._C._are_functorch_transforms_active
saved_tensor_hooks: Callable[[], Any] = partial(torch._C._autograd._top_saved_tensors_default_hooks, True)
"""Returns the innermost hooks of this thread, or None."""

_GENERATOR = "_checkpoint_without_reentrant_generator"
_NEWER_GENERATOR = "_checkpoint_without_reentrant_generator_impl"
"""The generator that ``checkpoint`` calls from torch 2.14 on. It takes the block's arguments as a tuple and a dict."""
_NATIVE_APPLY = vars(torch._C._FunctionBase)["apply"]
_local = threading.local()


class Listener(Protocol):
    """Receives the intercepted calls, and is responsible for running them."""

    def checkpoint(self, start: Callable[..., Any], function: Any, args: Any, kwargs: Any) -> Iterator[None]:
        """Yield once, for the block's forward. ``start`` makes torch's context for it from the other arguments."""

    def apply(self, call: Callable[..., Any], function: type, args: Any, kwargs: Any) -> Any:
        """Return ``call(*args, **kwargs)``, which applies the custom ``function``."""


@contextmanager
def intercepting(mode: Any) -> Iterator[None]:
    """Enter a function mode that is also a `Listener`, on this thread. The last thread to leave restores torch."""
    outer, _local.listener = getattr(_local, "listener", None), mode
    is_entered = mode in torch.overrides._get_current_function_mode_stack()
    try:
        with _PATCH.applied(), nullcontext() if is_entered else mode:
            yield
    finally:
        _local.listener = outer


def current_mode() -> Any:
    """Return the mode that is `intercepting` on this thread, or None."""
    return getattr(_local, "listener", None)


@contextmanager
def not_intercepting() -> Iterator[None]:
    """Temporarily leave the mode that `intercepting` has entered. Other modes stay active."""
    mode, stack = current_mode(), torch.overrides._get_current_function_mode_stack()
    _local.listener = None
    _set_modes([other for other in stack if other is not mode])
    try:
        yield
    finally:
        _local.listener = mode
        _set_modes(stack)


def apply_own(function: type[Function], *args: Any) -> torch.Tensor:
    """Apply a custom function of ours, without the listener and torch's Python code for ``torch.func``.

    No transform may be active. The mode must be off, as it is in a handler and wherever a deferred tensor is computed.
    """
    output: torch.Tensor = _NATIVE_APPLY(function, *args)
    return output


def _set_modes(modes: list[Any]) -> None:
    while torch._C._len_torch_function_stack():
        torch._C._pop_torch_function_stack()
    for mode in modes:
        torch._C._push_on_torch_function_stack(mode)


def is_in_checkpoint() -> bool:
    """Whether this thread runs a block that is checkpointed with ``use_reentrant=False``."""
    hooks = saved_tensor_hooks()
    return hooks is not None and getattr(hooks[0], "__module__", None) == "torch.utils.checkpoint"


def has_users_saved_tensor_hooks() -> bool:
    """Whether code other than torch's checkpointing gets the tensors that this thread's operators save."""
    return saved_tensor_hooks() is not None and not is_in_checkpoint()


def has_forward_derivatives() -> bool:
    """Whether tensors may carry the tangents of ``torch.autograd.forward_ad``."""
    return forward_ad._current_level >= 0


def is_out_of_reach() -> bool:
    """Whether this is the forward of a custom function, inference mode, or a ``torch.func`` transform."""
    return not torch._C._is_fwd_grad_enabled() or is_in_transform()


def within_reach() -> AbstractContextManager[None]:
    """Make the forward of a custom function count as ordinary code."""
    return forward_ad._set_fwd_grad_enabled(True)


def _install(stack: ExitStack) -> None:
    wrap_attribute(stack, Function, "apply", _intercepted_apply)
    if hasattr(checkpoint, _NEWER_GENERATOR):
        wrap_attribute(stack, checkpoint, _NEWER_GENERATOR, _intercepted_newer_generator)
    else:
        wrap_attribute(stack, checkpoint, _GENERATOR, _intercepted_generator)


def _intercepted_apply(original: Any) -> Any:
    """``original`` is a classmethod up to torch 2.13, and a descriptor written in C from then on."""

    def apply(function: type, /, *args: Any, **kwargs: Any) -> Any:
        listener, call = current_mode(), partial(delegate, original.__get__(None, function))
        return call(*args, **kwargs) if listener is None else listener.apply(call, function, args, kwargs)

    return classmethod(apply)


def _intercepted_generator(original: Any) -> Any:
    def generator(function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if (listener := current_mode()) is None:
            return original(function, *args, **kwargs)
        return listener.checkpoint(contextmanager(original), function, args, kwargs)

    return generator


def _intercepted_newer_generator(original: Any) -> Any:
    def generator(function: Any, args: Any, kwargs: Any, /, **settings: Any) -> Any:
        def start(block: Any, /, *inputs: Any, **named: Any) -> Any:
            return contextmanager(original)(block, inputs, named, **settings)

        if (listener := current_mode()) is None:
            return original(function, args, kwargs, **settings)
        return listener.checkpoint(start, function, args, kwargs)

    return generator


_PATCH = Patch("interception", _install)
