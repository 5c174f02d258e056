"""Lets a rank send its last shards when it leaves in a way that skips Python's exit handlers.

Those ways are ``os._exit``, and a SIGTERM or SIGHUP for which the script has no handler. A Python handler would not do
for these signals: the script would see it, and it would never run while the main thread hangs in a collective. So
`faulthandler`, whose handler is native, wakes a thread through a pipe, and that thread then repeats the signal.
"""

import ctypes
import faulthandler
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

from wavelet._utils._torch.patches import lend_attribute
from wavelet._utils.termination import ENDING_SIGNALS

_PATIENCE = 20.0
"""The seconds for which leaving may be delayed. Torchrun and Kubernetes kill a process 30 s after their SIGTERM."""
_PIPE_BYTES = 2**16
"""The capacity of a pipe, so that one read takes all that `faulthandler` has written."""

_deliveries: list[Callable[[], None]] = []
_interceptions = ExitStack()


@contextmanager
def delivering_before_exit(deliver: Callable[[], None]) -> Iterator[None]:
    """Call ``deliver`` on another thread if the process leaves in this block. A fork must not inherit the block."""
    if not _deliveries:
        lend_attribute(_interceptions, os, "_exit", partial(_exit, os._exit))
        for number in ENDING_SIGNALS if hasattr(faulthandler, "register") else ():
            _interceptions.enter_context(_delaying(number))
    _deliveries.append(deliver)
    try:
        yield
    finally:
        _deliveries.remove(deliver)
        if not _deliveries:
            _interceptions.close()


def _exit(original: Callable[[int], Any], status: int) -> None:
    try:
        _deliver_in_time()
    finally:
        original(status)


def _deliver_in_time() -> None:
    """A watchdog or a scheduler may be ending this process because another rank hangs."""

    def deliver_all() -> None:
        for deliver in list(_deliveries):
            deliver()

    thread = threading.Thread(target=deliver_all, name="wavelet delivery", daemon=True)
    thread.start()
    thread.join(_PATIENCE)


@contextmanager
def _delaying(number: int) -> Iterator[None]:
    """Delay a signal that would end the process. A handler that the script sets, also in this block, stays."""
    if _native_handler(number):
        yield
        return
    faulthandler.unregister(number)  # an earlier registration may have been left beneath a handler of the script's
    faulthandler.register(number, _pipe_to_watcher(number, os.getpid()))
    own = _native_handler(number)
    try:
        yield
    finally:
        if _native_handler(number) == own:
            faulthandler.unregister(number)


def _native_handler(number: int) -> int | None:
    """Return the address of a signal's handler, or None for the default. `signal` knows only Python's handlers."""
    address: int | None = _signal_getter()(number)
    return address


@cache
def _signal_getter() -> Any:
    return ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))


@cache
def _pipe_to_watcher(number: int, process: int) -> int:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)  # the handler writes a traceback of any length, of which only the start is read
    threading.Thread(target=_watch, args=(reader, number, process), name="wavelet signal", daemon=True).start()
    return writer


def _watch(reader: int, number: int, process: int) -> None:
    while os.read(reader, _PIPE_BYTES):  # a container's first process outlives the signal
        try:
            _deliver_in_time()
        finally:
            faulthandler.unregister(number)
            os.kill(process, number)
