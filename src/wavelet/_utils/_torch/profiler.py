"""Private parts of torch's profiler."""

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch

_LOG_LEVELS = {
    "linux": ("libc10.so", "FLAGS_caffe2_log_level"),
    "darwin": ("libc10.dylib", "FLAGS_caffe2_log_level"),
    "win32": ("c10.dll", "?FLAGS_caffe2_log_level@@3HA"),
}
"""The library and the variable that say which messages torch's C++ code prints."""


def profiler_range(name: str) -> AbstractContextManager[Any]:
    """Return a named profiler range, or a null context if no profiler runs, since ranges slow a small model down."""
    return torch.profiler.record_function(name) if torch.autograd.profiler._is_profiler_enabled else nullcontext()


@contextmanager
def recording_ranges(*, is_on: bool) -> Iterator[None]:
    """Set whether a profiler records this thread's operators and named ranges. It records allocations anyway.

    Torch does not expose the earlier setting, so on exit the setting becomes ``not is_on``.
    """
    torch._C._autograd._enable_record_function(is_on)
    try:
        yield
    finally:
        torch._C._autograd._enable_record_function(not is_on)


def event_tree(profiler: Any) -> Any:
    """Return the outermost events of a profiler that has ended, with its allocations among their children."""
    return profiler.profiler.kineto_results.experimental_event_tree()


@contextmanager
def quiet_profiler() -> Iterator[None]:
    """Silence the profiler's status messages, and its warnings about memory that was allocated before it started."""
    os.environ.setdefault("KINETO_LOG_LEVEL", "9")  # read when the first profiler starts
    library, variable = _LOG_LEVELS.get(sys.platform, _LOG_LEVELS["linux"])
    try:
        level = ctypes.c_int.in_dll(ctypes.CDLL(f"{torch.__path__[0]}/lib/{library}"), variable)
    except OSError, ValueError:  # torch was built with another logger
        yield
        return
    before, level.value = level.value, max(level.value, 2)
    try:
        yield
    finally:
        level.value = before
