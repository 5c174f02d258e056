"""Lets an engine's background work finish before the process forks, as it does for a data loader's workers."""

import os
import weakref
from typing import Protocol


class Quiets(Protocol):
    """An object that runs work in the background of the thread that forks."""

    def wait_until_idle(self) -> None:
        """Wait until no background work is running that a forked process could inherit half-done."""


_working: weakref.WeakSet[Quiets] = weakref.WeakSet()


def quiet_before_fork(worker: Quiets) -> None:
    """Register ``worker`` to become idle before the process forks, as it does for a data loader's workers.

    An engine waits only if its caller's thread forks. Another thread's fork must not interfere with the caller's
    forward.
    """
    if not _working and hasattr(os, "register_at_fork") and not _registered:
        os.register_at_fork(before=_wait_for_all)
        _registered.append(True)
    _working.add(worker)


_registered: list[bool] = []


def _wait_for_all() -> None:
    for worker in list(_working):
        worker.wait_until_idle()
