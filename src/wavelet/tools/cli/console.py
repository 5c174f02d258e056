"""Detects the closing of a Windows console, for which Python has no signal that would leave time to save."""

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
    """Call ``notice`` on another thread if the console closes in this block. About five seconds are then left."""
    _install_handler()
    _listeners.append(notice)
    try:
        yield
    finally:
        _listeners.remove(notice)


@functools.cache
def _install_handler() -> object:
    """Install the handler for good, since removing it can block on a running call. The cache keeps it alive."""
    handler = None
    if sys.platform == "win32":
        handler = ctypes.WINFUNCTYPE(ctypes.c_int, ctypes.c_uint)(_handle)
        ctypes.windll.kernel32.SetConsoleCtrlHandler(handler, True)
    return handler


def _handle(event: int) -> bool:
    """Notify any listeners of a closing console, and then block, since returning would end the process.

    Ctrl-C and Ctrl-Break are left to Python.
    """
    if event in (_CLOSED, _LOGGED_OFF, _SHUT_DOWN) and (listeners := [*_listeners]):
        for notice in listeners:
            notice()
        threading.Event().wait()
    return False
