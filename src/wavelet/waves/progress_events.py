"""The callbacks and events that report a batch's progress through its forward, backward and update."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from wavelet.devices import Device


class Event(NamedTuple):
    """Something that happened to a batch.

    Args:
        seconds: The time on the device's clock. While batches run it is a device marker, which `timed` converts.
        what: One of ``waits`` or ``starts`` (before and after a gate), ``forward_done``, ``left``, ``backward_done``,
            ``updates``, ``update_done``.
        where: The block that the forward waits for or starts, or the position that the backward has reached.
        held: The most bytes that the batch holds from then on; None if the plan's profile has that figure.
    """

    seconds: float
    batch: int
    what: str
    where: int
    held: int | None = None


def timed(events: Sequence[Event], device: Device) -> list[Event]:
    """Return the events with their times in seconds. This waits for a GPU."""
    events = list(events)  # batches that still run may add to them
    seconds = device.seconds([event.seconds for event in events])
    return [event._replace(seconds=second) for event, second in zip(events, seconds, strict=True)]


class Watcher:
    """Receives a batch's events and ignores them; subclasses override what they need.

    The first four methods are called in the caller's thread, the others where the backward and the update run.
    """

    def starts(self, block: int) -> None:
        """The forward is about to start ``block``, counted from 1."""

    def unseen(self, module: str) -> None:
        """The forward is about to call ``module`` more often than any measured forward did."""

    def forward_done(self) -> None:
        """The forward is done."""

    def accept_help(self, help_until: Callable[[Callable[[], bool]], None]) -> None:
        """Take the function with which a waiting thread does some of the backward's work, until a condition holds.

        The waiting thread calls ``help_until(condition)``, which computes weight gradients until ``condition()`` is
        true or the backward has ended.
        """

    def left(self, position: int) -> None:
        """The backward has left the last ``position`` blocks; some positions may never be reported."""

    def backward_done(self) -> None:
        """The backward is done."""

    def updates(self) -> None:
        """The batch's exchange and update begin."""

    def update_done(self) -> None:
        """The update is done, and the batch's memory is released."""
