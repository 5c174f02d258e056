"""Orders the waves' updates by batch, and provides the lock that a wave holds while it recomputes activations."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from wavelet.waves.turns import Turns


class OrderedTurns(Turns):
    """Gives each batch its *turn*, in which it exchanges gradients and updates, after that of the batch before it.

    Activation checkpointing runs forward code in a backward and swaps the global random state, so it must not run
    beside the caller's forward. The *recomputation lock* is the right to draw random numbers and to run module code.
    The caller, which is the thread that last entered the engine, holds it by default. It lends the lock while it waits
    here, and at block boundaries once a wave has asked for it. A wave that holds the lock waits for nothing else, so
    there is no deadlock.

    Attributes:
        recomputes: Whether any backward has recomputed activations so far.
    """

    def __init__(self, timeout: float) -> None:
        super().__init__(timeout)
        self.caller, self.recomputes = threading.get_ident(), False
        self._next = 0
        self._lent = False
        self._casting = False  # whether the caller waits inside autocast, whose cache a recomputation would clear
        self._holder: int | None = None
        self._depth = 0
        self._asking = 0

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
            self._lent, self._casting = True, False
            self._wake_all()

    def wait(self, ready: Callable[[], bool], describe: Callable[[], str] = str, *, casting: bool = False) -> None:
        """Wait as `Turns.wait` does; the caller's thread lends the recomputation lock meanwhile.

        Nothing may recompute inside an autocast, so with ``casting`` this also returns when a wave asks for the lock.
        """

        def over() -> bool:
            return ready() or self.failure is not None or (casting and self._asking > 0)

        with self._lock:
            if over():
                return
            if self.caller == threading.get_ident():
                self._lend_until(over, describe, casting=casting)
            else:
                self._wait_while_moving(over, describe)

    def offer(self) -> None:
        """In the caller's thread, at a block boundary: let waves that ask for the lock recompute first.

        Does nothing in a recomputation, which runs the same blocks in a wave's thread.
        """
        if self._asking == 0 or self._holder is not None:
            return
        with self._lock:
            self._lend_until(lambda: self._asking == 0 or self.failure is not None, lambda: "a wave recomputes")

    def _lend_until(self, ready: Callable[[], bool], describe: Callable[[], str], *, casting: bool = False) -> None:
        self._lent, self._casting = True, casting
        if self._asking:
            self._changed.notify_all()
        try:
            self._wait_while_moving(ready, describe)
            self._lent = False  # no further wave can take the lock; wait until its holder releases it
            self._wait_while_moving(lambda: self._holder is None, lambda: "a wave recomputes")
        finally:
            self._lent = False

    @contextmanager
    def recompute_lock(self, number: float) -> Iterator[None]:
        """Hold the re-entrant recomputation lock, in the thread of the wave that works on batch ``number``."""
        me = threading.get_ident()
        if self._holder != me:
            self._take_recompute_lock(number, me)
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if self._depth == 0:
                with self._lock:
                    self._holder = None
                    self._moved = time.monotonic()
                    self._wake_all()

    def _take_recompute_lock(self, number: float, me: int) -> None:
        with self._lock:
            self.recomputes = True
            self._asking += 1
            self._callers.notify_all()
            try:
                self.wait_in_wave(lambda: number, lambda: self._lent and self._holder is None and not self._casting)
                self._holder = me
            finally:
                self._asking -= 1
