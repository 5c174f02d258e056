"""Private parts of `torch.nn`."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

BatchNorm = nn.modules.batchnorm._BatchNorm
Loss = nn.modules.loss._Loss


def has_forward_hooks(module: nn.Module) -> bool:
    """Return whether a hook runs before or after the module's forward."""
    return bool(module._forward_hooks or module._forward_pre_hooks)


def hook_tables(module: nn.Module) -> tuple[dict[int, Any], ...]:
    """Return the dicts that hold the module's forward and backward hooks."""
    return module._forward_pre_hooks, module._forward_hooks, module._backward_pre_hooks, module._backward_hooks


def buffer_table(module: nn.Module) -> dict[str, Tensor | None]:
    """Return the dict that holds the module's own buffers."""
    return module._buffers


def has_backward_hooks(module: nn.Module) -> bool:
    """Return whether a hook runs before or after the module's backward."""
    return bool(module._backward_hooks or module._backward_pre_hooks)
