"""Keeps the user's code in an update from running beside a call of the loss, whose undoing would undo it too."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class HookLock:
    """Held by a runner during a batch, and by an update that has hooks or an optimizer that is not torch's."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: int | None = None

    @property
    def is_held_here(self) -> bool:
        """Whether this thread holds it."""
        return self._holder == threading.get_ident()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Wait for it, and hold it."""
        try:
            self._acquire()
            yield
        finally:
            self._release()

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Surround a wait for an update, as by a loss that reads the gradient norm of the step before it."""
        was_held = self.is_held_here
        self._release()
        try:
            yield
        finally:
            if was_held:
                self._acquire()

    def _acquire(self) -> None:
        self._lock.acquire()
        self._holder = threading.get_ident()

    def _release(self) -> None:
        if self.is_held_here:
            self._holder = None
            self._lock.release()
