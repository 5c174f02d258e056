"""Sends tensors from rank to rank in the background, without copying them."""

import _thread
import threading
import weakref
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet._utils._torch.profiler import recording_ranges
from wavelet.exchange.errors import ExchangeError

_SECONDS_BETWEEN_PROBES = 2.0
"""Short enough for a save between a scheduler's SIGTERM and its SIGKILL, and longer than nearly all transfers."""
_PROBE_TAG = 2**31 - 1
"""The largest tag, under which nothing is ever sent."""
_broken: weakref.WeakKeyDictionary[dist.ProcessGroup, dict[int, RuntimeError]] = weakref.WeakKeyDictionary()
"""For each group, the peers whose connection a probe has found broken, with the error."""


class Peering(NamedTuple):
    """A gloo group of Wavelet's own, and the function that turns its errors into ones that name their cause."""

    group: dist.ProcessGroup
    explain: Callable[[BaseException], ExchangeError]

    def summed(self, tensor: Tensor) -> Tensor:
        """All-reduce a tensor in place, and return it.

        Raises:
            ExchangeError: Another rank has died, or has not answered in time.
        """
        try:
            dist.all_reduce(tensor, group=self.group)
        except RuntimeError as error:
            raise self.explain(error) from error
        return tensor


class Transfer:
    """Starts to swap one CPU tensor with each other rank.

    Once both sides have started, gloo's own thread moves the data. So a rank can wait for a transfer whatever the other
    ranks' programs do meanwhile.

    Args:
        tag: A number that all ranks give to this transfer, and to no other transfer that is in flight.
        sent: The tensor for each other rank, which must not change until `wait` has returned.
        received: The tensor into which each other rank's message is written.
    """

    def __init__(self, peering: Peering, tag: int, sent: Mapping[int, Tensor], received: Mapping[int, Tensor]) -> None:
        self._peering: Peering | None = peering
        self._swaps = [_Swap(peering.group, peer, tag, sent[peer], received[peer]) for peer in received]

    def wait(self) -> None:
        """Block until all messages have been sent and received. This may be called again, also after Ctrl-C.

        A message that a dead rank has not taken is no error, since this rank has all that it needs.

        Raises:
            ExchangeError: Another rank has died before its message arrived, or has not answered in time.
        """
        if (peering := self._peering) is None:
            return
        for failure in [swap.outcome(peering.group) for swap in self._swaps]:
            if failure is not None:
                raise peering.explain(failure) from failure
        self._peering = None  # it may lead to the model, which a finished transfer must not keep alive


class _Swap:
    """The two messages between this rank and one peer.

    If the peer dies in the middle of a message, gloo's wait for it lasts the group's whole timeout, and cannot be
    ended. So a thread waits in the caller's place, and the caller watches the connection.
    """

    def __init__(self, group: dist.ProcessGroup, peer: int, tag: int, sent: Tensor, received: Tensor) -> None:
        self._peer = peer
        self._has_received = not len(received)
        self._failure: RuntimeError | None = None
        works: list[dist.Work] = []
        # Gloo would end a profiler's record in the wait, and so write to freed memory if that profiler has stopped.
        with recording_ranges(is_on=False):
            try:
                # A peer sends only once it has heard of the receive, and that notice must not queue behind our data.
                works += [group.recv([received], peer, tag)] if len(received) else []
                works += [group.send([sent], peer, tag)] if len(sent) else []
            except RuntimeError as error:  # the connection is known to be broken
                self._failure = error
        self._is_running, self._running = True, threading.Lock()
        self._running.acquire()
        # Unlike `threading.Thread.start`, this does not make the backward wait until the thread has got a core.
        _thread.start_new_thread(self._wait, (works,))

    def outcome(self, group: dist.ProcessGroup) -> RuntimeError | None:
        """Wait until nothing uses the tensors any more. Return the error if the peer's message has not arrived."""
        broken = _broken.setdefault(group, {})
        while self._is_running and self._failure is None:
            if self._peer in broken:
                if not self._has_received:  # the peer may have sent all and left just now
                    self._join()
                self._failure = broken[self._peer]
            else:
                self._join()
                if self._is_running and (error := _probe(group, self._peer)):
                    broken[self._peer] = error
        return None if self._has_received else self._failure

    def _join(self) -> None:
        if self._running.acquire(timeout=_SECONDS_BETWEEN_PROBES):
            self._running.release()

    def _wait(self, works: list[dist.Work]) -> None:
        """The receive is first. Each work is dropped as it ends, so that its tensor is free when `outcome` returns."""
        try:
            while works:
                works[0].wait()
                self._has_received = True
                del works[0]
        except RuntimeError as error:
            self._failure = error.with_traceback(None)
        finally:
            self._is_running = False
            self._running.release()


def _probe(group: dist.ProcessGroup, peer: int) -> RuntimeError | None:
    """Return the error of a connection that is broken. Gloo shows it only to an operation that starts."""
    with recording_ranges(is_on=False):
        try:
            group.recv([torch.empty(1, device="cpu")], peer, _PROBE_TAG)
        except RuntimeError as error:
            return error.with_traceback(None)  # whose frames would keep the group alive
    return None
