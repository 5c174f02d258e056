"""Lets the caller's thread and the waves wait for each other, with a timeout, and passes errors between them."""

import math
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress

from wavelet._utils.interrupts import living_threads


class NoProgressError(RuntimeError):
    """No thread has made progress for ``timeout`` seconds. The message holds the stacks of all threads."""


class Stopped(BaseException):
    """Ends a wave's thread when the engine stops. The user never sees it."""


_SUSPENDED = 1.0
"""A wait that overruns by more than these seconds means that the process was suspended, as by Ctrl-Z."""


class Turns:
    """A condition variable for the caller's thread and the waves' threads, with a timeout and a shared error.

    The caller is the thread that has called the engine. A thread that changes something calls `changed`, and the
    waiting threads then test their conditions again. The class itself does not decide which thread goes next.

    Args:
        timeout: The seconds without progress after which `wait` raises. Each call of `changed` or `reached` counts as
            progress.

    Attributes:
        failure: The error of the earliest batch that has failed, or None.
        doing: Returns a description of what the waves are doing, for the message of a timeout.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout = min(float(timeout), threading.TIMEOUT_MAX / 2)  # the lock rejects a longer timeout
        self.failure: BaseException | None = None
        self.doing: Callable[[], str] = str  # ``str()`` returns an empty description
        self._stopped_from = math.inf
        self._lock = threading.RLock()  # used directly: Ctrl-C inside a condition's `with` could leave it held
        self._changed = threading.Condition(self._lock)  # where waves wait
        self._callers = threading.Condition(self._lock)  # where the caller waits, so that `reached` wakes no wave
        self._moved = time.monotonic()

    def changed(self, change: Callable[[], None] | None = None) -> None:
        """Call ``change`` under the lock, restart the timeout, and wake every waiting thread."""
        with self._lock:
            if change is not None:
                change()
            self._moved = time.monotonic()
            self._wake_all()

    def reached(self) -> None:
        """Wake only the caller, whose forward waits until a backward has got far enough to free memory."""
        with self._lock:
            self._moved = time.monotonic()
            self._callers.notify_all()

    def fail(self, error: BaseException, number: int = -1) -> None:
        """Record that ``error`` ends batch ``number`` and all later batches. Earlier batches still finish."""
        self._free_lock()
        with self._lock:
            if number < self._stopped_from:
                self.failure, self._stopped_from = error, number
            self._wake_all()

    def lost(self, number: float) -> bool:
        """Whether a failure has ended batch ``number`` or an earlier batch, so that no more work is done for it."""
        return self._stopped_from != math.inf and number >= self._stopped_from

    def wait_in_wave(self, number: Callable[[], float], ready: Callable[[], bool]) -> None:
        """In a wave's thread: wait until ``ready()``, or raise `Stopped` once its batch ``number()`` is lost.

        ``number`` returns infinity while the wave is idle, so any failure ends an idle wave. It is called again after
        each wake-up, so a wave that has meanwhile got a batch from before the failure still finishes that batch.
        """
        with self._lock:
            while not (self.lost(number()) or ready()):
                self._sleep(self._changed)
            if self.lost(number()):
                raise Stopped

    def wait(self, ready: Callable[[], bool], describe: Callable[[], str] = str) -> None:
        """Wait until ``ready()`` or until something has failed.

        Args:
            ready: The condition to wait for.
            describe: Returns a description of the condition for the error message.

        Raises:
            NoProgressError: No thread has made progress for ``timeout`` seconds.
        """
        with self._lock:
            self._wait_while_moving(lambda: ready() or self.failure is not None, describe)

    def _wait_while_moving(self, ready: Callable[[], bool], describe: Callable[[], str]) -> None:
        started = time.monotonic()
        while not ready():
            left = max(self._moved, started) + self.timeout - time.monotonic()
            if left > 0:
                self._sleep(self._callers, left)
            elif left < -_SUSPENDED:
                started = time.monotonic()
            else:
                what = "; ".join(filter(None, (describe(), self.doing())))
                raise NoProgressError(f"no progress for {self.timeout:g} s: {what}\n\n{stacks_of_all_threads()}")

    def _sleep(self, condition: threading.Condition, seconds: float | None = None) -> None:
        try:
            condition.wait(seconds)
        except BaseException:  # Ctrl-C can come just before the condition would take the lock again
            self._free_lock()
            self._lock.acquire()
            raise

    def _free_lock(self) -> None:
        """Release the lock if Ctrl-C has left it held, which can happen in any `with` of Python 3.14."""
        with suppress(RuntimeError):
            while True:
                self._lock.release()

    def _wake_all(self) -> None:
        self._changed.notify_all()
        self._callers.notify_all()


def stacks_of_all_threads() -> str:
    """The stack of every Python thread, as text."""
    names = {thread.ident: thread.name for thread in living_threads()}
    parts = [
        f"Thread {names.get(ident, ident)}:\n{''.join(traceback.format_stack(frame))}"
        for ident, frame in sys._current_frames().items()
    ]
    return "\n".join(parts)
