"""Lets ``finally`` blocks run after SIGTERM and SIGHUP, which by default end Python at once."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType

from wavelet._utils.interrupts import is_main_thread

ENDING_SIGNALS = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGHUP") if hasattr(signal, name))


@contextmanager
def exiting_on_termination() -> Iterator[None]:
    """Make SIGTERM and SIGHUP raise `SystemExit` in this block, with the exit code that a shell would report.

    A signal that has a handler, or is ignored as under ``nohup``, stays so. Only the main thread can have handlers.
    """
    with ExitStack() as restoring:
        for number in ENDING_SIGNALS:
            if is_main_thread() and signal.getsignal(number) is signal.SIG_DFL:
                restoring.callback(signal.signal, number, signal.SIG_DFL)
                signal.signal(number, _exit)
        yield


def _exit(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)
