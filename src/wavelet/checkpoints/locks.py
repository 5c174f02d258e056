"""Keeps a second process from saving checkpoints in a folder."""

import os
import socket
import weakref
from contextlib import suppress
from pathlib import Path

from filelock import FileLock, Timeout

_held: weakref.WeakValueDictionary[tuple[int, int, int], Lock] = weakref.WeakValueDictionary()


class Lock:
    """A file lock that lasts as long as this object. The system releases it if the process is killed, on NFS too.

    Some network file systems have no such locks: nobody is kept out there.
    """

    def __init__(self, path: Path) -> None:
        # A soft lock is a file that would outlive a killed run, and keep the resumed one out.
        self._lock = FileLock(path, blocking=False, thread_local=False, fallback_to_soft=False)
        try:
            self._lock.acquire()
        except Timeout:
            remedy = "wait until it has ended, or give another folder"
            raise ValueError(f"{_owner_of(path)} saves checkpoints in {path.parent}: {remedy}.") from None
        except OSError:  # there are no locks
            return
        with suppress(OSError):  # Windows lets nobody write to a locked file
            path.write_text(f"process {os.getpid()} on {socket.gethostname()}", encoding="utf-8")


def lock(folder: Path) -> Lock:
    """Lock ``folder``, and return the lock, which all callers in this process share.

    Raises:
        ValueError: Another process holds the lock. The message names that process.
    """
    status = folder.stat()
    key = os.getpid(), status.st_dev, status.st_ino
    held = _held.get(key)
    if held is None:
        held = _held[key] = Lock(folder / ".lock")
    return held


def _owner_of(path: Path) -> str:
    with suppress(OSError):
        if owner := path.read_text(encoding="utf-8", errors="replace"):
            return owner
    return "another process"
