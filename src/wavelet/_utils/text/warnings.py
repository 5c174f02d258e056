"""The warning classes, and warnings that point at the user's code."""

import sys
import sysconfig
import traceback
import warnings
from pathlib import PurePath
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


def is_installed(file: str) -> bool:
    """Return whether a source file belongs to Python or to an installed library, which its user cannot edit."""
    is_pythons = file.startswith(("<frozen", sysconfig.get_path("stdlib")))
    return is_pythons or not {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)


def users_line() -> str:
    """Return the innermost line outside of all libraries as ``file:line``, or an empty string."""
    for frame, line in traceback.walk_stack(users_frame()[0]):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        is_launcher = frame.f_globals.get("__package__") == "wavelet"  # ``python -m`` names it ``__main__``
        if package not in _PASSED_OVER and not is_launcher and not is_installed(frame.f_code.co_filename):
            return f"{frame.f_code.co_filename}:{line}"
    return ""


def warn(message: str, category: type[WaveletWarning]) -> None:
    """Warn at the innermost frame outside Wavelet, however deep the runtime's own calls are."""
    warnings.warn(message, category, stacklevel=users_frame()[1])
