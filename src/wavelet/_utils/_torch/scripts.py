"""Detects calls of TorchScript, whose operators no function mode sees."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch

from wavelet._utils._torch.patches import NoticingPatch, wrap_attribute
from wavelet._utils.blame import delegate


def noticing_scripts(notice: Callable[[Sequence[Any]], object]) -> AbstractContextManager[None]:
    """Call ``notice`` with the arguments, before this thread calls a scripted or traced function or module."""
    return _PATCH.reporting_to(notice)


def _noticed(original: Any) -> Any:
    def call(script: Any, /, *args: Any, **kwargs: Any) -> Any:
        for notice in _PATCH.listeners:
            notice((*args, *kwargs.values()))
        return delegate(original, script, *args, **kwargs)

    return call


def _install(stack: ExitStack) -> None:
    for kind in (torch._C.ScriptFunction, torch._C.ScriptMethod):
        wrap_attribute(stack, kind, "__call__", _noticed)


_PATCH = NoticingPatch("scripts", _install)
