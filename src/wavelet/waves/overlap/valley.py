"""Limits the memory of overlapping batches: a forward takes only what the previous batch's backward has freed.

It needs no measurement and no budget. The graph of each batch tells how many bytes its backward holds at each node, and
stands in for the next forward, which is taken to grow in the same way. That forward waits before any call that would
take both beyond the peak of the largest batch plus `MARGIN`. While it waits, its threads compute weight gradients for
the backward, which therefore frees the memory sooner. If it must wait for the backward's end, it takes all threads.

For example, with a peak of 100 MiB a forward that is about to hold 60 goes on once the backward holds at most 55.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate

from wavelet._utils._torch.autograd import next_node_number
from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import storage_id
from wavelet._utils.waiting import Stopped, Turns
from wavelet.devices.streams import Streams
from wavelet.model.graph import SavedByNode
from wavelet.waves.executor import use_threads
from wavelet.waves.progress_events import Watcher

MARGIN = 0.15
"""The fraction by which two waves may exceed the peak of one.

It leaves a tenth for memory that the graph does not show, so that the measured peak stays within 1.25 times one wave's.
"""
_TEMPORARIES = 3
"""The number of temporaries that a running node is assumed to have, each as large as its largest tensor.

A convolution reorders both its input and its result.
"""
_STEPS = 32
"""The approximate number of progress reports per backward. Each report needs the GIL."""


class Valley(Watcher):
    """Tracks how one batch's memory falls during its backward, so that the next forward can wait for room.

    Args:
        nodes: The nodes of the batch's autograd graph, with their saved tensors.
        stops: The number of nodes that the batch's forward had created at each call at which it could have waited.
        turns, streams: The objects through which a forward waits, on the host and on a GPU.

    Attributes:
        peak: The batch's peak memory in bytes.
    """

    def __init__(self, nodes: Sequence[SavedByNode], stops: Sequence[int], turns: Turns, streams: Streams) -> None:
        self._turns = turns
        self._streams = streams
        self._stops = stops
        self._numbers = [saved.number for saved in nodes]
        held, largest = _sizes_of(nodes)
        at_nodes = (total + _TEMPORARIES * size for total, size in zip(held, largest, strict=True))
        # The peak memory of the forward up to each node, and of the backward from that node on.
        self._highest = [0, *accumulate(at_nodes, max)]
        self.peak = self._highest[-1]
        self._reached: list[tuple[int, object]] = [(self.peak, None)]  # (bytes still held, GPU stream mark)
        self._awaited = -math.inf
        self._followed = math.inf
        self._room = math.inf
        self._help: Callable[[Callable[[], bool]], None] | None = None

        reported = self.peak
        for saved, remaining in zip(reversed(nodes), reversed(self._highest), strict=False):
            if streams.share_memory and remaining <= reported - self.peak / _STEPS:
                reported = remaining
                saved.node.register_prehook(partial(self._reach, remaining))
        self._lowest = reported

    @property
    def was_awaited_to_its_end(self) -> bool:
        """Whether a forward has needed more room than the backward frees before it ends.

        Timing does not affect this.
        """
        return self._room < self._lowest

    def rising_after(self, num_nodes: int) -> int:
        """Return this batch's peak memory up to the first stop after its forward had created ``num_nodes`` nodes."""
        later = bisect_right(self._stops, num_nodes)
        if later == len(self._stops):
            return self._highest[-1]
        return self._highest[bisect_left(self._numbers, self._stops[later])]

    def wait_until_within(self, room: float) -> None:
        """Block the caller's thread until the backward holds at most ``room`` bytes."""
        room = max(0, room)
        if not self._streams.share_memory:
            return
        self._room = min(self._room, room)
        if self._followed <= room:
            return

        def is_within() -> bool:
            return self._reached[-1][0] <= room

        if not is_within():
            self._awaited = room
            if self._help is not None:
                with without_modes():
                    self._help(is_within)
            self._turns.wait(is_within, lambda: "a forward waits for memory that the previous batch still holds")
            self._awaited = -math.inf
            if self._turns.failure is not None:
                raise Stopped
        self._followed, mark = next(entry for entry in self._reached if entry[0] <= room)
        self._streams.follow(mark)

    def follow_to_its_end(self) -> None:
        """Let the next launches on a GPU wait for all of this backward, which the host has finished."""
        self._streams.follow(self._reached[-1][1])

    def accept_help(self, help_until: Callable[[Callable[[], bool]], None]) -> None:
        self._help = help_until

    def backward_done(self) -> None:
        self._reach(0)

    def _reach(self, remaining: int, _gradients: object = None) -> None:
        self._reached.append((remaining, self._streams.mark()))
        if remaining <= self._awaited:
            self._turns.changed()


class Gates:
    """Makes one forward wait until the previous batch's backward has freed enough memory.

    Args:
        previous: The `Valley` of the batch whose backward overlaps this forward, or None.
        largest: The highest peak memory among the batches so far.
        threads: The number of threads that the forward takes once it has had to wait for that backward's end.

    Attributes:
        first_node: The number of the forward's first node.
        stops: The node counts at which this forward could have waited, for its own `Valley`.
    """

    def __init__(self, previous: Valley | None, largest: int, threads: int) -> None:
        self._threads = threads
        self._previous = previous
        self._largest = largest
        self.first_node = next_node_number()
        self.stops = [-1]

    def before_call(self) -> None:
        """Wait until there is room for all that the forward may allocate before its next call."""
        num_nodes = next_node_number() - self.first_node
        if num_nodes == self.stops[-1]:
            return
        self.stops.append(num_nodes)
        previous = self._previous
        if previous is not None and previous.peak:
            # Assume that this batch, whose size is not known yet, is as large as the largest.
            needed = previous.rising_after(num_nodes) * self._largest / previous.peak
            previous.wait_until_within((1 + MARGIN) * self._largest - needed)
            if previous.was_awaited_to_its_end:
                use_threads(self._threads)

    def before_backward(self, own: Valley) -> None:
        """Wait until there is room for the batch's own peak."""
        if self._previous is not None:
            self._previous.wait_until_within((1 + MARGIN) * max(self._largest, own.peak) - own.peak)


def _sizes_of(nodes: Sequence[SavedByNode]) -> tuple[list[int], list[int]]:
    """Return for each node the bytes that it and the earlier ones have saved, and those of its largest temporary."""
    counted: set[int] = set()
    total = 0
    held, largest = [], []
    for saved in nodes:
        for tensor in saved.activations:
            if (key := storage_id(tensor)) not in counted:
                counted.add(key)
                total += tensor.untyped_storage().nbytes()
        held.append(total)
        sizes = [tensor.nbytes for tensor in saved.activations if tensor.requires_grad]
        if type(saved.node).__name__ == "ConvolutionBackward0":  # it reorders its weight and the weight's gradient
            sizes += (parameter.nbytes for parameter in saved.parameters)
        largest.append(max(sizes, default=0))
    return held, largest
