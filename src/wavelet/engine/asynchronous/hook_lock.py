"""Keeps user code in an update, such as optimizer hooks, from running during a call of the loss function.

Undoing that call's side effects would otherwise undo the hook's changes too.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class HookLock:
    """A lock that a runner holds during a batch, and an update holds if it has hooks or a third-party optimizer."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: int | None = None

    @property
    def is_held_here(self) -> bool:
        """Whether the current thread holds the lock."""
        return self._holder == threading.get_ident()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Acquire the lock, and hold it inside the context."""
        try:
            self._acquire()
            yield
        finally:
            self._release()

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Release the lock while waiting for an update, as when a loss reads the previous step's gradient norm."""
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
