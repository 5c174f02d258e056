"""Enforces a plan at run time: a forward waits before a block until earlier backwards have freed enough memory.

A *gate* is the start of a block at which a forward may have to wait. A batch's *position* is −1 during its forward,
then the number of blocks that its backward has finished, and one more than all blocks after its update.
"""

import math
from collections.abc import Sequence

from wavelet._utils.waiting import Turns
from wavelet.budget.interlock import Chain, Interlock
from wavelet.devices import Device
from wavelet.waves.progress_events import Event, Watcher

_NO_WAITER = math.inf


class NewPath(BaseException):
    """Aborts a forward that takes a path through the model that was not profiled. User code must not catch it."""


class Passage(Watcher):
    """Tracks one batch: its forward waits at the gates, and its backward opens the gates of later batches.

    The backward's position is written without a lock. A thread that wants to wait for a position announces that first,
    and then waits under the lock. The thread that reaches the position then takes the lock too, and wakes the waiter.

    Args:
        interlock: The table of what the forward waits for before each block.
        ahead: The passages of the previous K−1 batches, for K waves, newest first. The first batches have fewer.
        turns: The object through which threads wait for each other.
        device: The device, whose kernel launches must follow the same order.
        log: The list that receives this batch's events, or None for no logging.
        chain: This batch's own memory per block, for the log, if batches differ in size.
    """

    def __init__(
        self,
        number: int,
        wave: int,
        interlock: Interlock,
        ahead: Sequence[Passage],
        turns: Turns,
        device: Device,
        log: list[Event] | None = None,
        chain: Chain | None = None,
    ) -> None:
        self.position = -1
        self._number, self._wave = number, wave
        self._interlock, self._ahead = interlock, ahead
        self._turns, self._device, self._log, self._chain = turns, device, log, chain
        self._done = interlock.num_blocks + 1
        self._wanted: float = _NO_WAITER
        self._orders: list[tuple[int, object]] = []
        self._passed = [-1] * len(ahead)

    def starts(self, block: int) -> None:
        for back, (passage, position) in enumerate(zip(self._ahead, self._interlock.entries[block - 1], strict=False)):
            if position > self._passed[back]:
                if passage.position < position:
                    self._note("waits", block)
                    passage.wait_for(position)
                self._device.follow(passage.order_of(position), self._wave)
                self._passed[back] = position
        self._note("starts", block)

    def unseen(self, module: str) -> None:
        raise NewPath(module)

    def forward_done(self) -> None:
        self._ahead = ()
        self._note("forward_done", 0)
        self._reach(0)

    def left(self, position: int) -> None:
        if position > self.position:
            self._note("left", position)  # log first, so that this precedes the events of the forward that it releases
            self._reach(position)

    def backward_done(self) -> None:
        self._note("backward_done", self._done - 1)
        self._reach(self._done - 1)

    def updates(self) -> None:
        self._note("updates", 0)

    def update_done(self) -> None:
        self._note("update_done", self._done)
        self._reach(self._done)

    def wait_for(self, position: int) -> None:
        """Block the caller's thread until this batch has reached ``position``.

        Args:
            position: The position that the backward must reach; see `wavelet.budget.interlock`.

        Raises:
            BaseException: A wave has failed with this error meanwhile.
        """
        self._wanted = position
        self._turns.wait(
            lambda: self.position >= position,
            lambda: "a forward waits for memory that the previous microbatch still holds",
        )
        self._wanted = _NO_WAITER
        if self.position < position and self._turns.failure is not None:
            raise self._turns.failure

    def order_of(self, position: int) -> object:
        """Return the device event that later launches must wait for to run after ``position``."""
        return next((order for reached, order in self._orders if reached >= position), None)

    def _reach(self, position: int) -> None:
        order = self._device.order(self._wave)
        if order is not None:
            self._orders.append((position, order))
        self.position = position
        if position >= self._wanted:
            self._turns.reached()

    def _note(self, what: str, where: int) -> None:
        if self._log is not None:
            held = None
            if self._chain is not None and what != "waits":
                held = (self._chain.rising if what == "starts" else self._chain.falling)[where]
            self._log.append(Event(self._device.moment(self._wave), self._number, what, where, held))
