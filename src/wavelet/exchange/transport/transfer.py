"""Sends tensors from rank to rank in the background, without copying them."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch.distributed as dist
from torch import Tensor

from wavelet.exchange.errors import ExchangeError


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
        self._works: list[dist.Work] = []
        self._failure: RuntimeError | None = None
        group = peering.group
        try:
            # A peer sends only once it has heard of the receive, and that notice must not queue behind our own data.
            self._works += (group.recv([tensor], peer, tag) for peer, tensor in received.items() if len(tensor))
            self._works += (group.send([tensor], peer, tag) for peer, tensor in sent.items() if len(tensor))
        except RuntimeError as error:  # the connection is known to be broken
            self._failure = error

    def wait(self) -> None:
        """Block until all messages have been sent and received. This may be called again, also after Ctrl-C.

        Raises:
            ExchangeError: Another rank has died, or has not answered in time.
        """
        while self._works and self._failure is None:
            try:
                if not self._works[-1].is_completed():  # a second wait would expect a second message
                    self._works[-1].wait()
                self._works.pop()
            except RuntimeError as error:
                self._failure = error
        if self._failure is not None:
            assert self._peering is not None
            raise self._peering.explain(self._failure) from self._failure
        self._peering = None  # it may lead to the model, which a finished transfer must not keep alive
