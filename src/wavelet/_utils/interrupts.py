"""Keeps signal handlers, which Python runs between any two instructions, away from work that is half done."""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FrameType
from typing import Any

Handler = Callable[[int, FrameType | None], Any]
SIGNAL_CORE: Any = vars(signal)["_signal"]
"""The module behind `signal`, whose functions take a tenth of the time since they make no enums."""
_NUMBERS = sorted(map(int, signal.valid_signals()))


def python_handlers() -> dict[int, Handler]:
    """Return the Python handlers that can interrupt this thread, by their signals. Only the main thread has any."""
    if not is_main_thread():
        return {}
    handlers = zip(_NUMBERS, map(SIGNAL_CORE.getsignal, _NUMBERS), strict=True)
    return {number: handler for number, handler in handlers if callable(handler)}


def is_main_thread() -> bool:
    """Whether this is the thread on which Python runs signal handlers."""
    return threading.current_thread() is threading.main_thread()


def living_threads() -> list[threading.Thread]:
    """Return the threads as `threading.enumerate` does, but without its lock.

    In Python 3.14, Ctrl-C can leave the lock of any `with` held. After that, no thread could start or end.
    """
    return list(vars(threading)["_active"].values())


class WaitingHandlers:
    """The handlers whose signals have arrived, in that order."""

    def __init__(self) -> None:
        self._calls: list[tuple[Handler, int]] = []
        self._process = os.getpid()
        self._must_wait = True

    def stand_in_for(self, handler: Handler) -> Handler:
        """Return what to install in place of a handler."""
        return partial(self._on_signal, handler)

    def run(self) -> None:
        """Run the handlers that have waited. If one raises, the others still run."""
        if not self._calls:
            return
        calls, self._calls = self._calls, []
        with ExitStack() as stack:
            for handler, number in reversed(calls):
                stack.callback(handler, number, sys._getframe())  # the interrupted frame would have held its tensors

    def end(self) -> None:
        """Run the handlers that have waited, and let no further one wait."""
        self._must_wait = False
        self.run()

    def _on_signal(self, handler: Handler, number: int, frame: FrameType | None) -> None:
        is_forked = os.getpid() != self._process  # such a process never gets to the end of the wait
        if self._must_wait and not is_forked:
            self._calls.append((handler, number))
        else:
            handler(number, frame)


@contextmanager
def interrupts_later() -> Iterator[None]:
    """Defer Ctrl-C and all other signal handlers until the block ends. The block must be short."""
    waiting, handlers = WaitingHandlers(), python_handlers()
    stand_ins = {number: waiting.stand_in_for(handler) for number, handler in handlers.items()}
    try:
        for number, stand_in in stand_ins.items():
            SIGNAL_CORE.signal(number, stand_in)
        yield
    finally:
        try:
            for number, stand_in in stand_ins.items():
                if SIGNAL_CORE.getsignal(number) is stand_in:  # or the block has installed another handler
                    SIGNAL_CORE.signal(number, handlers[number])
        finally:
            waiting.end()
