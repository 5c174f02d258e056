"""Emulates a slow link between two ranks of one machine, without any privileges.

Each transfer runs over the loopback interface at once, so gloo sees the same calls in the same order. Only its
completion is held back, until the rank's one queue would have sent its bytes at the link's rate. The wait begins when
the real transfer has ended, which is when both ranks have joined it.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

from wavelet._utils._torch.patches import wrap_attribute
from wavelet.tools.bench.ddp import DdpHook
from wavelet.tools.bench.two_ranks.timeline import Span


class DelayedWork:
    """Stands in for the handle of a transfer, and completes when the link would have carried its bytes."""

    def __init__(self) -> None:
        self._future: torch.futures.Future[Any] = torch.futures.Future()

    def get_future(self) -> torch.futures.Future[Any]:
        """Return the future of the transfer's tensors."""
        return self._future

    def is_completed(self) -> bool:
        """Return whether the transfer has arrived or failed."""
        return self._future.done()

    def wait(self) -> bool:
        """Block until the transfer has arrived, and raise its error if it has failed."""
        self._future.wait()
        return True


class EmulatedLink:
    """This rank's end of the link. It takes effect within `installed`, for all process groups."""

    def __init__(self) -> None:
        self.busy: list[Span] = []
        """When the link was sending, on the clock of ``time.perf_counter``."""
        self._rate: int | None = None
        self._free_at = 0.0
        # One thread sees the real transfers end while the other sleeps, so a late wake-up delays no later transfer.
        self._watcher = ThreadPoolExecutor(1, "link-watcher")
        self._deliverer = ThreadPoolExecutor(1, "link-deliverer")

    @property
    def ddp_hook(self) -> DdpHook:
        """Torch's hook for the plain all-reduce. Without a hook, DDP would call gloo from C++, past this link."""
        return allreduce_hook

    def set_rate(self, rate: int | None) -> None:
        """Limit the link to so many bits a second, or lift the limit."""
        self._rate = rate

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Delay the three calls by which the systems send gradients. Barriers and the gathering of results are free."""
        all_reduce: Callable[..., Any] = dist.all_reduce
        all_to_all: Callable[..., Any] = dist.all_to_all_single
        send = dist.ProcessGroup.send

        def delayed_all_reduce(tensor: Tensor, *arguments: Any, async_op: bool = False, **keywords: Any) -> Any:
            work = all_reduce(tensor, *arguments, async_op=True, **keywords)
            # Each of two ranks sends the whole size: a half to be summed, and a half that it has summed.
            return _as_asked(self._enqueue(work, [tensor], [tensor]), async_op)

        def delayed_all_to_all(
            received: Tensor, sent: Tensor, *arguments: Any, async_op: bool = False, **keywords: Any
        ) -> Any:
            work = all_to_all(received, sent, *arguments, async_op=True, **keywords)
            return _as_asked(self._enqueue(work, [sent], [received]), async_op)  # Wavelet sends nothing to itself

        def delayed_send(group: dist.ProcessGroup, tensors: list[Tensor], peer: int, tag: int) -> DelayedWork:
            return self._enqueue(send(group, tensors, peer, tag), tensors, tensors)

        with ExitStack() as originals:
            wrap_attribute(originals, dist, "all_reduce", lambda _: delayed_all_reduce)
            wrap_attribute(originals, dist, "all_to_all_single", lambda _: delayed_all_to_all)
            wrap_attribute(originals, dist.ProcessGroup, "send", lambda _: delayed_send)
            yield

    def _enqueue(self, work: Any, sent: Sequence[Tensor], result: Sequence[Tensor]) -> DelayedWork:
        seconds = 8 * sum(tensor.nbytes for tensor in sent) / self._rate if self._rate else 0.0
        delayed = DelayedWork()
        self._watcher.submit(self._watch, work, seconds, delayed.get_future(), result)
        return delayed

    def _watch(self, work: Any, seconds: float, future: torch.futures.Future[Any], result: Sequence[Tensor]) -> None:
        try:
            work.wait()
        except RuntimeError as error:
            future.set_exception(error)
            return
        start = max(time.perf_counter(), self._free_at)
        self._free_at = start + seconds
        self.busy.append((start, self._free_at))
        self._deliverer.submit(_deliver, future, result, self._free_at)


def _deliver(future: torch.futures.Future[Any], result: Sequence[Tensor], due: float) -> None:
    time.sleep(max(0.0, due - time.perf_counter()))
    future.set_result(result)


def _as_asked(work: DelayedWork, async_op: bool) -> DelayedWork | None:
    if async_op:
        return work
    work.wait()
    return None
