"""Private parts of `torch.optim`."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from torch.optim.optimizer import Optimizer, _global_optimizer_post_hooks, _global_optimizer_pre_hooks

GROWTH_TRACKER = "_growth_tracker"
"""The key under which a GradScaler saves its count of finite steps."""


def step_hook_tables(optimizer: Optimizer) -> tuple[dict[int, Any], ...]:
    """Return the dicts of hooks around a step: the optimizer's own and the global ones."""
    return (
        optimizer._optimizer_step_pre_hooks,
        optimizer._optimizer_step_post_hooks,
        _global_optimizer_pre_hooks,
        _global_optimizer_post_hooks,
    )


def has_observed_step(optimizer: Optimizer) -> bool:
    """Return whether any code but torch's runs in a step: a hook, or a wrapper other than a scheduler's."""
    if any(step_hook_tables(optimizer)):
        return True
    step = vars(optimizer).get("step", type(optimizer).step)
    while step is not None:
        if not getattr(step, "__globals__", {}).get("__name__", "").startswith("torch."):
            return True
        step = getattr(step, "__wrapped__", None)
    return False


def drop_post_step_hooks(optimizer: Optimizer) -> None:
    """Give the optimizer an empty table of post-step hooks, leaving a shared one unchanged."""
    optimizer._optimizer_step_post_hooks = OrderedDict()


def mark_stepped(optimizer: Any) -> None:
    """Keep schedulers from warning that they were stepped before the optimizer."""
    optimizer._opt_called = True


def scaler_marks(scaler: Any) -> tuple[Any, ...]:
    """Return what differs whenever a GradScaler's state does, without reading its tensors."""
    tensors = [each for each in (scaler._scale, scaler._growth_tracker) if each is not None]
    settings = scaler.get_growth_factor(), scaler.get_backoff_factor(), scaler.get_growth_interval()
    return *settings, scaler._init_scale, scaler._init_growth_tracker, *((id(x), x._version) for x in tensors)
