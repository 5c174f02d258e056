"""Detects calls of TorchScript, whose operators no function mode sees."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch

from wavelet._utils._torch.patches import NoticingPatch, wrap_attribute


def noticing_scripts(notice: Callable[[Sequence[Any]], object]) -> AbstractContextManager[None]:
    """Call ``notice`` with the arguments, before this thread calls a scripted or traced function or module."""
    return _PATCH.reporting_to(lambda args, kwargs: notice((*args[1:], *kwargs.values())))


def _install(stack: ExitStack) -> None:
    for kind in (torch._C.ScriptFunction, torch._C.ScriptMethod):
        wrap_attribute(stack, kind, "__call__", _PATCH.reporting)


_PATCH = NoticingPatch("scripts", _install)
