"""Private parts of `torch.optim`."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch.optim.optimizer import Optimizer, _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from torch.utils.hooks import RemovableHandle

from wavelet._utils._torch.patches import lend_attribute

GROWTH_TRACKER = "_growth_tracker"
"""The key under which a GradScaler saves its count of finite steps."""

StepListener = Callable[[Optimizer, bool], None]
"""A callback that gets the optimizer about to step, and whether the step has a closure. It must change nothing."""
_LISTENING_HOOK = -1
"""The key of the one hook that serves all listeners. Torch numbers its own hooks from zero."""
StepRedirection = Callable[[Optimizer, Any], "tuple[Optimizer, Callable[[], Any]] | None"]
"""A callback that gets the optimizer about to step and its closure. It may return two others to take their places."""
_listeners: list[StepListener] = []
_redirections: list[StepRedirection] = []
_listeners_lock = threading.RLock()  # the garbage collector may remove a listener while another is being added


def add_step_listener(listener: StepListener) -> None:
    """Call ``listener`` before each uncompiled step of any optimizer."""
    with _listeners_lock:
        _listeners.append(listener)
        _global_optimizer_pre_hooks[_LISTENING_HOOK] = _before_step


def remove_step_listener(listener: StepListener) -> None:
    """Undo `add_step_listener`."""
    with _listeners_lock:
        _listeners.remove(listener)
        _remove_unneeded_hook()


@contextmanager
def redirecting_steps(redirect: StepRedirection) -> Iterator[None]:
    """Ask ``redirect`` after the listeners. Unlike a new ``step``, this also reaches one that a scheduler has bound."""
    with _listeners_lock:
        _redirections.append(redirect)
        _global_optimizer_pre_hooks[_LISTENING_HOOK] = _before_step
    try:
        yield
    finally:
        with _listeners_lock:
            _redirections.remove(redirect)
            _remove_unneeded_hook()


def _remove_unneeded_hook() -> None:
    if not _listeners and not _redirections:
        _global_optimizer_pre_hooks.pop(_LISTENING_HOOK, None)


def _before_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if torch.compiler.is_compiling():  # a listener would break the graph
        return None
    closure = next(filter(callable, (*args[1:], *kwargs.values())), None)
    for listener in tuple(_listeners):
        listener(optimizer, closure is not None)
    for redirect in tuple(_redirections):
        if new_args := redirect(optimizer, closure):
            return new_args, {}
    return None


def step_hook_tables(optimizer: Optimizer) -> tuple[dict[int, Any], ...]:
    """Return the dicts of hooks around a step: the optimizer's own and the global ones, without the listeners."""
    return (
        optimizer._optimizer_step_pre_hooks,
        optimizer._optimizer_step_post_hooks,
        {key: hook for key, hook in list(_global_optimizer_pre_hooks.items()) if key != _LISTENING_HOOK},
        _global_optimizer_post_hooks,
    )


def has_observed_step(optimizer: Optimizer, *, only_inside: bool = False) -> bool:
    """Return whether any code but torch's runs in a step: a hook, or a wrapper other than a scheduler's.

    With ``only_inside``, a wrapper on the instance does not count, since it runs around the hooks.
    """
    if any(step_hook_tables(optimizer)):
        return True
    step = type(optimizer).step if only_inside else vars(optimizer).get("step", type(optimizer).step)
    while step is not None:
        if not getattr(step, "__globals__", {}).get("__name__", "").startswith("torch."):
            return True
        step = getattr(step, "__wrapped__", None)
    return False


def drop_post_step_hooks(optimizer: Optimizer) -> None:
    """Give the optimizer an empty table of post-step hooks, leaving a shared one unchanged."""
    optimizer._optimizer_step_post_hooks = OrderedDict()


def without_own_hooks(optimizer: Optimizer) -> Optimizer:
    """Return a shallow copy without the hooks, the wrapper of ``step`` and the loans of a scaler that it has now."""
    bare = object.__new__(type(optimizer))
    for name, value in vars(optimizer).items():
        if name not in ("step", "grad_scale", "found_inf"):
            vars(bare)[name] = OrderedDict() if name.startswith("_optimizer_") and name.endswith("_hooks") else value
    return bare


def put_innermost(optimizer: Any, before: RemovableHandle, after: RemovableHandle) -> None:
    """Make these the last hook before the optimizer's step, and the first after it."""
    optimizer._optimizer_step_pre_hooks.move_to_end(before.id)
    optimizer._optimizer_step_post_hooks.move_to_end(after.id, last=False)


def after_unscaling(stack: ExitStack, notice: Callable[[Any, Optimizer, list[torch.Tensor]], None]) -> None:
    """Until ``stack`` closes, show ``notice`` each scaler's flags for infinite gradients, which it may change."""
    original = torch.amp.GradScaler._unscale_grads_

    def unscale(scaler: Any, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        flags = original(scaler, optimizer, *args, **kwargs)
        notice(scaler, optimizer, list(flags.values()))
        return flags

    lend_attribute(stack, torch.amp.GradScaler, "_unscale_grads_", unscale)


def unscale_for_step(optimizer: Any) -> bool:
    """Do what a scaler has left to a fused optimizer: unscale the gradients, and return whether they are finite."""
    if vars(optimizer).get("found_inf"):
        return False
    if (scale := vars(optimizer).get("grad_scale")) is not None:
        weights = {id(weight): weight for group in optimizer.param_groups for weight in group["params"]}
        for weight in weights.values():
            if weight.grad is not None:
                weight.grad.div_(scale.to(weight.device))
        optimizer.grad_scale = None
    return True


def mark_stepped(optimizer: Any) -> None:
    """Keep schedulers from warning that they were stepped before the optimizer."""
    optimizer._opt_called = True


def as_step_of(optimizer: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that can replace ``optimizer.step``, without a scheduler's warning that it was overridden."""

    def step(*args: Any, **kwargs: Any) -> Any:
        mark_stepped(optimizer)
        return function(*args, **kwargs)

    vars(step)["_wrapped_by_lr_sched"] = True
    return step


def scaler_marks(scaler: Any) -> tuple[Any, ...]:
    """Return a fingerprint that changes whenever a GradScaler's state does, without reading its tensors' values."""
    tensors = [tensor for tensor in (scaler._scale, scaler._growth_tracker) if tensor is not None]
    settings = scaler.get_growth_factor(), scaler.get_backoff_factor(), scaler.get_growth_interval()
    return *settings, scaler._init_scale, scaler._init_growth_tracker, *((id(x), x._version) for x in tensors)
