"""Hearing that a Windows console is closed, for which Python has no signal that would leave time to save."""

from __future__ import annotations

import ctypes
import functools
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_CLOSED, _LOGGED_OFF, _SHUT_DOWN = 2, 5, 6
"""Windows' numbers for the events after which it ends the process."""

_listeners: list[Callable[[], None]] = []


@contextmanager
def noticing_closed_console(notice: Callable[[], None]) -> Iterator[None]:
    """Call ``notice`` in another thread if it is closed in the block. The process then has about five seconds."""
    _install_handler()
    _listeners.append(notice)
    try:
        yield
    finally:
        _listeners.remove(notice)


@functools.cache
def _install_handler() -> object:
    """It stays, since removing it can wait for a call of it to return. The cache keeps it alive."""
    handler = None
    if sys.platform == "win32":
        handler = ctypes.WINFUNCTYPE(ctypes.c_int, ctypes.c_uint)(_handle)
        ctypes.windll.kernel32.SetConsoleCtrlHandler(handler, True)
    return handler


def _handle(event: int) -> bool:
    """Leave Ctrl-C and Ctrl-Break to Python. After telling a listener, never return, which would end the process."""
    if event in (_CLOSED, _LOGGED_OFF, _SHUT_DOWN) and (listeners := [*_listeners]):
        for notice in listeners:
            notice()
        threading.Event().wait()
    return False
