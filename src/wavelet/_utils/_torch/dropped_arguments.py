"""Restores an argument that torch does not pass to ``__torch_function__``: the ``weight`` of ``F.l1_loss``."""

import sys
from types import FrameType
from typing import Any

from torch.nn import functional as F


def with_dropped_arguments(func: Any, kwargs: dict[str, Any] | None) -> dict[str, Any]:
    """Return all keyword arguments of the call that a ``__torch_function__`` on this thread is handling."""
    kwargs = kwargs or {}
    if func is not F.l1_loss or "weight" in kwargs:
        return kwargs
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not func.__code__:
        frame = frame.f_back
    weight = None if frame is None else frame.f_locals.get("weight")
    return kwargs if weight is None else {**kwargs, "weight": weight}
