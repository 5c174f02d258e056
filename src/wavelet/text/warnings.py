"""Warnings that point at the user's code."""

from __future__ import annotations

import inspect
import warnings


def warn_caller(message: str) -> None:
    """Warn at the innermost frame outside Wavelet, however deep the runtime's own calls are."""
    frame, level = inspect.currentframe(), 1
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] in ("wavelet", "torch", "contextlib"):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, stacklevel=level)
