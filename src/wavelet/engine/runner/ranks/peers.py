"""Defines `Peers`, the hooks through which the attempts at one batch coordinate with the other ranks.

Ranks must call their collectives in the same order, although only some of them may have to repeat a batch:

1. Under DDP and under an exchange each rank decides alone. One that fails after it has sent its gradient sends a
   correction later, so the others repeat nothing.
2. Under FSDP every forward communicates. The ranks vote on each choice and on each attempt, and repeat together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor

from wavelet.decisions.refusal import Refusal
from wavelet.devices.gradients import Gradients
from wavelet.devices.host import Alarms
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.optimizations.microbatches.retry import Retry


class Peers:
    """The hooks for a single rank. `DdpPeers`, `ExchangePeers` and `ShardedPeers` override them to communicate.

    Each batch has its own instance. The methods are listed in the order in which the runner calls them.

    Args:
        on_begin: A callback that runs once, when the batch is certain to run. An error before that leaves the engine as
            it was.

    Attributes:
        sends: Whether the gradient is sent to other ranks, starting in the batch's last backward.
        can_correct: Whether the other ranks accept a correction to a gradient that they already have.
        is_local: Whether the attempt must bypass DDP altogether.
    """

    sends = False
    can_correct = False
    is_local = False

    def __init__(self, on_begin: Callable[[], None] | None = None) -> None:
        self._on_begin = on_begin

    def batch(self, retry: Retry) -> AbstractContextManager[Any]:
        """Return a context that surrounds all attempts at the batch."""
        return nullcontext()

    def imposed_choice(self, retry: Retry) -> BatchChoice | None:
        """Return how all ranks run the next attempt, or None if each chooses for itself."""
        return None

    def agree_on(self, choice: BatchChoice) -> BatchChoice:
        """Return this rank's choice, or a plainer one if another rank objects."""
        return choice

    def abandon_choice(self) -> None:
        """Tell the ranks that are waiting in `agree_on` that this rank has raised an error while choosing."""

    def begin(self) -> None:
        """Call ``on_begin`` before the first attempt. The calls before later attempts do nothing."""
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

    def announce(self, alarms: Alarms, *, has_failed: bool) -> None:
        """On a GPU, add the ranks' vote on failure to ``alarms``, so that one wait for the GPU reads both.

        ``has_failed`` says whether this rank already knows that its attempt has failed.
        """

    def failure_of_any(self, failure: Refusal | None) -> Refusal | None:
        """Given this rank's failure, return the refusal with which all ranks repeat the batch, if they must."""
        return None

    def finish(self, correction: Gradients | None) -> None:
        """End the batch. ``correction`` must be added to a gradient that this rank has sent and found wrong."""
