"""Gives a script's DDP wrappers the waves. Without that request, finds out for the summary whether they would pay."""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakIdKeyDictionary

from wavelet._utils._torch.ddp_reducer import mean_seconds_waiting
from wavelet.exact_waves.ddp import DdpWaves, obstacle_to_waves
from wavelet.integrations.summary import SUMMARY


@contextmanager
def following_ranks(*, with_waves: bool) -> Iterator[None]:
    """Surround the life of the launcher's patch."""
    with closing(DdpWaves((lambda _: True) if with_waves else _PlainWaits().note_forward)) as request:
        if with_waves:
            SUMMARY.watch_waves(request.counts)
        yield


class _PlainWaits:
    """Estimates the share of its time for which this rank waits under plain DDP, from DDP's own timer."""

    def __init__(self) -> None:
        self._started: float | None = None
        self._num_exchanges = WeakIdKeyDictionary()  # by the wrapper, or None if it could not have the waves
        self._seconds_waiting = WeakIdKeyDictionary()

    def note_forward(self, wrapper: DistributedDataParallel) -> bool:
        """Update the summary's estimate, and select no wrapper."""
        now = time.perf_counter()
        if wrapper not in self._num_exchanges:
            self._num_exchanges[wrapper] = None if obstacle_to_waves(wrapper) else 0
        if self._num_exchanges[wrapper] is None:
            return False
        self._seconds_waiting[wrapper] = self._num_exchanges[wrapper] * mean_seconds_waiting(wrapper)
        self._num_exchanges[wrapper] += wrapper.require_backward_grad_sync
        if self._started is None:
            self._started = now
        elif now > self._started:
            SUMMARY.note_waiting(sum(self._seconds_waiting.values()) / (now - self._started))
        return False
