"""Private parts of `torch.nn`."""

from __future__ import annotations

from torch import nn


def has_forward_hooks(module: nn.Module) -> bool:
    """Return whether a hook runs before or after the module's forward."""
    return bool(module._forward_hooks or module._forward_pre_hooks)
