"""Reads and sets whether the persistent workers of a ``DataLoader`` are running.

A loader draws a seed whenever it starts its workers. So its shuffled order depends on whether they have run before.
"""

from typing import Any


def is_persistent(loader: Any) -> bool:
    return bool(getattr(loader, "persistent_workers", False))


def are_running(loader: Any) -> bool:
    return is_persistent(loader) and getattr(loader, "_iterator", None) is not None


def start(loader: Any) -> None:
    """Start the workers, which draws random numbers.

    This reads a batch, since a subclass whose ``__iter__`` is a generator starts no worker until then.
    """
    next(iter(loader), None)


def stop(loader: Any) -> None:
    loader._iterator = None
