"""Orders the waves' updates by batch, and lends the model to a wave that must call the user's code with it."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from wavelet._utils.waiting import Turns


class OrderedTurns(Turns):
    """Gives each batch its *turn*, in which it exchanges gradients and updates, after that of the batch before it.

    The model belongs to the caller, which is the thread that last entered the engine. It lends the model while it waits
    here. Only the wave whose turn it is borrows it, and that wave then waits for nothing else, so there is no deadlock.
    """

    def __init__(self, timeout: float) -> None:
        super().__init__(timeout)
        self.caller = threading.get_ident()
        self._next = 0
        self._is_wanted = self._is_lent = self._is_borrowed = False

    def restart(self, number: int) -> None:
        """Give the next turn to batch ``number``. All waves must be idle."""
        self._next = number

    @contextmanager
    def turn(self, number: int) -> Iterator[None]:
        """Wait in a wave's thread until batch ``number`` may exchange and update, and pass the turn on afterwards."""
        self.wait_in_wave(lambda: number, lambda: self._next == number)
        yield
        with self._lock:
            self._next += 1
            self.changed()

    def is_turn_of(self, number: int) -> bool:
        """Whether the turns of all batches before ``number`` are over, and its own is not."""
        return self._next == number

    def stop(self) -> None:
        """Discard the batches in flight. Each wave's thread ends after its current work."""
        self._free_lock()
        with self._lock:
            if self.failure is None:
                self._stopped_from = -1
            self._is_lent = True
            self._wake_all()

    def wait(self, ready: Callable[[], bool], describe: Callable[[], str] = str) -> None:
        """Wait as `Turns.wait` does. The caller's thread lends the model meanwhile."""

        def is_over() -> bool:
            return ready() or self.failure is not None

        with self._lock:
            if self.caller != threading.get_ident() or is_over():
                self._wait_while_moving(is_over, describe)
                return
            try:
                self._is_lent = True
                if self._is_wanted:
                    self._changed.notify_all()
                self._wait_while_moving(is_over, describe)
            finally:
                self._is_lent = False
                self._wait_while_moving(lambda: not self._is_borrowed, lambda: "after_update has not returned")

    @contextmanager
    def borrowing_model(self, number: float) -> Iterator[None]:
        """Wait for the model, in the thread of the wave that has the turn of batch ``number``."""
        with self._lock:
            self._is_wanted = True
            try:
                self.wait_in_wave(lambda: number, lambda: self._is_lent)
            finally:
                self._is_wanted = False
            self._is_borrowed = True
        try:
            yield
        finally:
            with self._lock:
                self._is_borrowed = False
                self.changed()
