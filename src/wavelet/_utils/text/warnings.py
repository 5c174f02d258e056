"""The warning classes, and warnings that point at the user's code."""

import sys
import warnings
from types import FrameType

_PASSED_OVER = frozenset({"torch", "wavelet", "contextlib", "functools"})
"""The packages whose frames lie between the user's line and Wavelet's code."""


class WaveletWarning(UserWarning):
    """The base class of Wavelet's warnings."""


class ScheduleWarning(WaveletWarning):
    """A batch does not run as requested, or splitting it may change the gradient."""


class TrainingWarning(WaveletWarning):
    """The loop uses the engine in a way that skips, repeats or loses updates."""


class BudgetWarning(WaveletWarning):
    """A memory budget prevents overlap, or does not bound resident memory."""


class AllocatorWarning(WaveletWarning, RuntimeWarning):
    """The requested CPU allocator is unavailable."""


class OptionWarning(WaveletWarning):
    """An optimization that an option asks for does not run. The training is right, but no faster for that option."""


class KernelWarning(WaveletWarning):
    """A compiled CPU kernel is unavailable, so training is slower."""


class ExchangeWarning(WaveletWarning):
    """A distributed strategy may not train as intended."""


class CheckpointWarning(WaveletWarning):
    """A checkpoint was skipped or not saved, or a run does not resume exactly."""


class DataWarning(WaveletWarning):
    """A data file looks mistyped, or its texts are truncated."""


def users_frame() -> tuple[FrameType, int]:
    """Return the innermost frame outside Wavelet and torch, and its stack level as the caller would count it."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _PASSED_OVER:
        frame, level = frame.f_back, level + 1
    return frame, level


def warn(message: str, category: type[WaveletWarning]) -> None:
    """Warn at the innermost frame outside Wavelet, however deep the runtime's own calls are."""
    warnings.warn(message, category, stacklevel=users_frame()[1])
