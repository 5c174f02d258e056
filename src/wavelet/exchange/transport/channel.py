"""Starts collectives in the same order on every rank, waits for them, and reports which rank caused a failure.

In this file an *exchange* is one round of communication, such as the all-reduce for one update. An exchange consists of
a small header and further collectives, and a `Flight` tracks its progress.
"""

import atexit
import os
import sys
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.exchange import Count, Exchange
from wavelet.exchange.runtime import ExchangeRuntime
from wavelet.exchange.transport.heartbeat import Heartbeat
from wavelet.exchange.transport.ranks import Ranks


class Channel:
    """An ordered queue of collectives among the ranks of one engine."""

    _num_made = 0

    def __init__(self, ranks: Ranks) -> None:
        Channel._num_made += 1
        self.ranks = ranks
        self.num_opened = 0
        self._line = Line()
        self._heartbeat: Heartbeat | None = None
        self.under_way: set[tuple[int, int]] = set()
        """The (exchange, collective) numbers that a native thread is still waiting for."""

    def attach(self, runtime: ExchangeRuntime) -> None:
        """Connect the channel to the runtime that waits for its collectives."""
        self.runtime = runtime

    def watch(self) -> None:
        """Start sending heartbeats, and watching for other ranks' failures, as `Exchange.watch` describes."""
        name = self.ranks.of_first(uuid.uuid4().hex)
        self._heartbeat = Heartbeat(self.ranks.group, name, self.runtime.describe, self.runtime.turns.fail)

    def open[Kind: Flight](
        self, kind: type[Kind], number: int, size: int, check: Callable[[Flight], None] | None = None
    ) -> Kind:
        """Open the next exchange, for batch ``number``. It consists of a header and ``size`` more collectives.

        Args:
            kind: `Flight`, or a subclass that holds the caller's state.
            number: The number of the batch that waits for the exchange.
            size: The number of collectives after the header.
            check: A function that raises if the header shows that the ranks differ.
        """

        def checked(flight: Flight) -> None:
            if flight.failure is not None:
                raise self.explained(flight.failure) from flight.failure
            if check is not None and flight.known:  # gloo may finish a later collective before the header
                check(flight)

        flight = kind(self.num_opened, number, size, self._arrived, checked)
        self.num_opened += 1
        self._line.open(flight.exchange, 1 + size)
        return flight

    def end(self, flight: Flight) -> None:
        """End ``flight`` after its header, which must have been started."""
        self._line.end(flight.exchange, 1)

    def put(self, flight: Flight, wave: int, number: int, tensor: Tensor, peers: Sequence[int] | None = None) -> None:
        """Sum ``tensor`` over the ranks, in place, as collective ``number`` of ``flight``, when its turn comes.

        With ``peers``, nothing is summed, and ``flight.parts`` receives each peer's tensor. The peers must be in
        ascending order and include this rank.
        """
        flight.sent[number] = tensor if peers is None else self._receive_buffer(flight, number, tensor, peers)

        def start() -> None:
            with self.runtime.wave_stream(wave):
                try:
                    work: Any = (
                        dist.all_reduce(tensor, group=self.ranks.group, async_op=True)
                        if peers is None
                        else self._swap(flight.sent[number], tensor, peers)
                    )
                    self.under_way.add((flight.exchange, number))
                    flight.started(number, work)
                except RuntimeError as error:  # the connection is known to be broken
                    flight.fail(number, error)

        self._line.put(flight.exchange, number, start)

    def _receive_buffer(self, flight: Flight, number: int, tensor: Tensor, peers: Sequence[int]) -> Tensor:
        """Allocate the tensor that receives the other peers' data."""
        received = tensor.new_empty((len(peers) - 1) * len(tensor))
        parts = list(received.split(len(tensor)))[: len(peers) - 1]
        parts.insert(peers.index(self.ranks.rank), tensor)
        flight.parts[number] = parts
        return received

    def _swap(self, received: Tensor, tensor: Tensor, peers: Sequence[int]) -> Any:
        """Send ``tensor`` to the other peers, and receive theirs.

        This uses a collective of all ranks, because point-to-point messages are not as strictly ordered.
        """
        sizes = [len(tensor) if rank in peers and rank != self.ranks.rank else 0 for rank in range(self.ranks.size)]
        given = tensor if len(peers) == 2 else tensor.repeat(len(peers) - 1)
        return dist.all_to_all_single(received, given, sizes, sizes, group=self.ranks.group, async_op=True)

    def wait(self, flight: Flight, ready: Callable[[], bool]) -> None:
        """Block until ``ready()`` is true.

        Raises:
            ExchangeError: A collective has failed, or the ranks differ.
        """
        self.runtime.wait_until(flight.number, lambda: ready() or flight.failure is not None)
        flight.check()
        flight.order()

    def explained(self, error: BaseException) -> ExchangeError:
        """Return an error that names the rank that caused ``error``."""
        return ExchangeError(str(error)) if self._heartbeat is None else self._heartbeat.explain(error)

    def fail(self, error: BaseException) -> None:
        """Tell the other ranks that this one stops."""
        atexit.register(_exit_if_stuck, self.under_way, Channel._num_made)  # not self, which holds the weights
        known = isinstance(error, ExchangeError) and error.suspect is not None  # such a failure is already published
        if self._heartbeat is not None and not known:
            self._heartbeat.tell(f"{type(error).__name__}: {error}" if str(error) else type(error).__name__)
        self.forget()

    def forget(self) -> None:
        """Stop the heartbeat without notifying the other ranks."""
        if self._heartbeat is not None:
            self._heartbeat.stop(together=False)

    def close(self) -> None:
        """Shut down together with all other ranks."""
        if self._heartbeat is not None:
            self._heartbeat.stop(together=True)
        self.ranks.leave()

    def _arrived(self, exchange: int, number: int) -> None:
        self.under_way.discard((exchange, number))
        self.runtime.turns.changed()


_PATIENCE = 2.0  # seconds


def _exit_if_stuck(under_way: set[tuple[int, int]], num_made: int) -> None:
    """Exit immediately if a failed engine's collectives are still pending at shutdown, after a short grace period.

    Otherwise they would call back into a finalized interpreter minutes later, which aborts the process.

    This loses the script's exit code. The code is 0 if the script went on with another engine and did not fail later,
    and 1 otherwise.
    """
    deadline = time.monotonic() + _PATIENCE
    while under_way and time.monotonic() < deadline:
        time.sleep(0.02)
    if under_way:
        sys.stdout.flush()
        sys.stderr.flush()
        went_on = Channel._num_made > num_made and not hasattr(sys, "last_value")
        os._exit(0 if went_on else 1)


class AmongRanks(Exchange):
    """The base class of exchanges that communicate through a `Channel`."""

    def __init__(self, channel: Channel) -> None:
        self.num_ranks = channel.ranks.size
        self.ordering = channel.ranks.ordering
        self._channel = channel

    def attach(self, runtime: ExchangeRuntime) -> None:
        super().attach(runtime)
        self._channel.attach(runtime)

    def watch(self) -> None:
        self._channel.watch()

    def of_first(self, value: Any) -> Any:
        return self._channel.ranks.of_first(value)

    def fail(self, error: BaseException) -> None:
        self._channel.fail(error)

    def forget(self) -> None:
        self._channel.forget()

    def close(self) -> None:
        self._channel.close()


Start = Callable[[], None]


class Line:
    """Starts the collectives of exchange e before those of e+1, and those of one exchange by their number.

    Gloo and NCCL match the collectives of a group by their start order, so two ranks that start them in different
    orders mix up their contents or hang. A collective that is ready too early is queued, and started by the thread that
    starts its predecessor. No method waits for its turn.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ready: dict[tuple[int, int], Start] = {}
        self._sizes: dict[int, int] = {}
        self._exchange = self._number = 0

    def open(self, exchange: int, size: int) -> None:
        """Declare that ``exchange`` consists of ``size`` collectives."""
        with self._lock:
            self._sizes[exchange] = size

    def put(self, exchange: int, number: int, start: Start) -> None:
        """Call ``start``, which must not block, once all earlier collectives have been started."""
        with self._lock:
            self._ready[exchange, number] = start
            self._start_what_is_ready()

    def end(self, exchange: int, number: int) -> None:
        """End ``exchange`` after its first ``number`` collectives, all of which must have been started."""
        with self._lock:
            assert (self._exchange, self._number) == (exchange, number)
            self._sizes[exchange] = number
            self._number -= 1
            self._advance()
            self._start_what_is_ready()

    def _start_what_is_ready(self) -> None:
        while (following := self._ready.pop((self._exchange, self._number), None)) is not None:
            following()
            self._advance()

    def _advance(self) -> None:
        self._number += 1
        if self._number == self._sizes[self._exchange]:
            del self._sizes[self._exchange]
            self._exchange, self._number = self._exchange + 1, 0


class Flight(Count):
    """An exchange in progress. Its collectives are numbered in the order in which they start, and 0 is the header.

    Args:
        exchange: The sequence number of this exchange.
        number: The number of the batch that waits for this exchange.
        size: The number of collectives after the header.
        arrived: A function that is called with the exchange's and the collective's number when a collective completes.
        check: A function that raises if a collective has failed or the ranks differ.
    """

    def __init__(
        self,
        exchange: int,
        number: int,
        size: int,
        arrived: Callable[[int, int], None],
        check: Callable[[Flight], None],
    ) -> None:
        self.exchange, self.number = exchange, number
        self._check = check
        self.sent: dict[int, Tensor] = {}
        self.parts: dict[int, list[Tensor]] = {}  # each peer's tensor, for collectives that do not sum
        self.failure: BaseException | None = None
        self._on_arrival = arrived
        self._works: list[Any] = []  # the handles of collectives on a GPU
        self._arrived: set[int] = set()
        self.seconds: dict[int, float] = {}
        """The duration of each CPU collective, from its start or from the previous one's end, whichever is later."""
        self._last = 0.0
        self.size = 1 + size

    def check(self) -> None:
        """Raise an `ExchangeError` if a collective has failed or the ranks differ."""
        self._check(self)

    def started(self, number: int, work: Any) -> None:
        """Track collective ``number``, which has just been started with the handle ``work``."""
        begun = time.perf_counter()

        def arrived(future: torch.futures.Future[Any]) -> None:
            try:
                future.value()
            except Exception as error:
                self.failure = error
            now = time.perf_counter()
            self.seconds[number], self._last = now - max(begun, self._last), now
            self._arrived.add(number)
            self._on_arrival(self.exchange, number)

        assert work is not None
        if self.sent[number].is_cpu:
            work.get_future().add_done_callback(arrived)
        else:  # the host does not wait for a GPU: `order` lets the stream wait
            self._works.append(work)
            self._arrived.add(number)
            self._on_arrival(self.exchange, number)

    def fail(self, number: int, error: BaseException) -> None:
        """Record that collective ``number`` could not be started."""
        self.failure = error
        self._arrived.add(number)
        self._on_arrival(self.exchange, number)

    def order(self) -> None:
        """Make the current GPU stream wait for the collectives that have been started."""
        for work in list(self._works):
            work.wait()

    def empty(self) -> None:
        """Release all tensors except the header.

        Threads that start a collective, or call back from it, may hold this object for longer than memory is planned.
        """
        self.sent, self.parts = {0: self.sent[0]}, {}
        self._works = []

    def has(self, number: int) -> bool:
        """Whether collective ``number`` has arrived."""
        return number in self._arrived

    @property
    def known(self) -> bool:
        return self.has(0)

    @property
    def total(self) -> int:
        self._check(self)
        return int(self.sent[0][0])

    @property
    def done(self) -> bool:
        """Whether all collectives have completed."""
        return len(self._arrived) == self.size
