"""Keeps the drain of an asynchronous engine apart from the call of another engine's loss that triggers it.

While an asynchronous rule trains replicas, the tensors of the user's model are `Withheld`, and their first use drains
that engine. This use may be in another engine's loss, as when a student calls its teacher. If that call is a check, an
audit or a failed attempt, its side effects are undone afterwards. The drain is not one of those side effects, so:

1. It runs outside all function and dispatch modes, which would log its writes and count its operators.
2. Each `RestorePoint` of the thread takes the drain's results as the state to go back to.

For example, a teacher's BatchNorm has counted 6 batches on the replicas, and none in the user's model. A check calls
the teacher, whose drain writes 6 and whose forward makes that 7. The check then restores 6.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Protocol

from wavelet._utils._torch.tensors import outside_all_modes


class RestorePoint(Protocol):
    """Saved state with which a call of the loss can be undone."""

    def keeping_drain(self) -> AbstractContextManager[None]:
        """Surround a drain, and make its changes part of the saved state."""


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.restore_points: weakref.WeakSet[RestorePoint] = weakref.WeakSet()


_local = _ThreadState()


def follow_drains(restore_point: RestorePoint) -> None:
    """Tell a restore point of each drain on this thread, for as long as the restore point lives."""
    _local.restore_points.add(restore_point)


@contextmanager
def draining() -> Iterator[None]:
    """Surround a drain, so that no call of a loss that is under way sees it or undoes it."""
    with outside_all_modes(), ExitStack() as stack:
        for restore_point in list(_local.restore_points):
            stack.enter_context(restore_point.keeping_drain())
        yield
