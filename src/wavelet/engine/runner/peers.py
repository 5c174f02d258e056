"""Defines `Peers`, the hooks through which a batch meets the other ranks."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor


class Peers:
    """The hooks for a single rank. `ExchangePeers` and `ShardedPeers` override them to communicate.

    Each batch has its own instance. The methods are listed in the order in which the runner calls them.

    Args:
        on_begin: A callback that runs once, when the batch is certain to run. An error before that leaves the engine as
            it was.
    """

    def __init__(self, on_begin: Callable[[], None] | None = None) -> None:
        self._on_begin = on_begin

    def batch(self) -> AbstractContextManager[Any]:
        """Return a context that surrounds the planning and the running of the batch."""
        return nullcontext()

    def planning(self) -> AbstractContextManager[Any]:
        """Return a context that surrounds a budget's planning, which may fail on this rank alone."""
        return nullcontext()

    def begin(self) -> None:
        """Call ``on_begin``, unless that has happened."""
        on_begin, self._on_begin = self._on_begin, None
        if on_begin is not None:
            on_begin()

    def on_complete(self) -> Callable[[Tensor], None] | None:
        """Return a callback for each parameter whose gradient is complete, or None if the backward sends none."""
        return None

    def forward(self) -> AbstractContextManager[Any]:
        """Surround a call of the loss function."""
        return nullcontext()

    def inspect(self, loss: Tensor) -> None:
        """Look at the loss before the last backward."""

    def after_forward(self) -> None:
        """Note that the batch has run its forwards. `last_backward` does so too."""

    def last_backward(self, complete: Callable[[Iterable[Tensor]], None]) -> AbstractContextManager[Any]:
        """Surround the last backward. ``complete`` makes the gradients of some parameters final."""
        return nullcontext()
