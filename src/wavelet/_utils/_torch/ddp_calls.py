"""Detects the forwards of DistributedDataParallel modules, since a model does not show that such a module wraps it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from torch import nn

from wavelet._utils._torch.patches import NoticingPatch, wrap_attribute
from wavelet._utils.blame import delegate


def noticing_ddp_calls(notice: Callable[[nn.Module], object]) -> AbstractContextManager[None]:
    """Call ``notice`` with each DDP module that begins a forward on this thread."""
    return _PATCH.reporting_to(notice)


def _install(stack: ExitStack) -> None:
    wrap_attribute(stack, nn.parallel.DistributedDataParallel, "_pre_forward", _noticed)


def _noticed(original: Callable[..., Any]) -> Callable[..., Any]:
    def pre_forward(wrapper: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        for notice in _PATCH.listeners:
            notice(wrapper)
        return delegate(original, wrapper, *args, **kwargs)

    return pre_forward


_PATCH = NoticingPatch("ddp calls", _install)
