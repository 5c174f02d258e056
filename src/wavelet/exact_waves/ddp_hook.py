"""DDP's communication hook for the waves. DDP keeps its buckets, its search for unused parameters and ``no_sync``."""

import itertools
import os
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from wavelet._utils._torch import ddp_reducer
from wavelet._utils._torch.distributed import default_timeout
from wavelet._utils._torch.tensors import is_only_user_of_storage, storage_id
from wavelet.exact_waves.counts import WaveCounts
from wavelet.exact_waves.waves import ExactWaves
from wavelet.exchange.buckets import LEAST_BYTES, NUM_BUCKETS_IN_HALVES, Slot, view_like
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.groups import private_group
from wavelet.exchange.sync.halves import Scattered
from wavelet.exchange.sync.rows import embeddings_of, sum_rows
from wavelet.exchange.transport.halves import HalvedSum
from wavelet.exchange.transport.transfer import Peering

_NUM_TAGS = 2**20
"""Far more than the sums that can be in flight at once."""
_connections: weakref.WeakKeyDictionary[dist.ProcessGroup, tuple[Peering, Iterator[int]]] = weakref.WeakKeyDictionary()
"""For each group of DDP's, a group of ours and its tags. DDP's broadcast of buffers must not queue behind our data."""


class WaveHook:
    """Registers itself with a wrapper, for good. All ranks must do so together.

    Attributes:
        waves: The waves for the backwards of the latest training forward, or None for the plain all-reduce.
        scripts_hook: A hook that the script has registered later, which takes the place of the plain all-reduce.
    """

    def __init__(self, wrapper: DistributedDataParallel) -> None:
        self.waves: ExactWaves | None = None
        self.scripts_hook: Any = None
        self._wrapper = weakref.proxy(wrapper)  # the reducer holds this object where no collector sees it
        self._weights: list[Tensor] = list(wrapper.module.parameters())
        self._indexes = {id(weight): index for index, weight in enumerate(self._weights)}
        self._by_rows = set(embeddings_of(wrapper.module))
        trained = (weight for index, weight in enumerate(self._weights) if index not in self._by_rows)
        total_bytes = sum(weight.nbytes for weight in trained if weight.requires_grad)
        self._piece_bytes = max(total_bytes // NUM_BUCKETS_IN_HALVES, LEAST_BYTES)
        self._peering, self._tags = _connection_for(wrapper.process_group)
        self._last: ExactWaves | None = None  # those that have had the last exchange
        self._next: ExactWaves | None = None  # set anew for each backward, so that none gets them unprepared
        self._pieces: list[Scattered] = []  # of this backward
        self._tables: list[Tensor] = []
        ddp_reducer.register_hook(wrapper, self._reduce)

    def new_waves(self, counts: WaveCounts) -> ExactWaves:
        """Return waves for this wrapper's buckets."""
        return ExactWaves(self._weights, self._peering, counts, is_borrowed=not self._wrapper.gradient_as_bucket_view)

    def prepare(self) -> None:
        """Finish the last exchange, since the next backward will overwrite its buckets."""
        if self._last is not None:
            self._last.finish("a further backward has followed before the next forward")
        self._next = self.waves

    def stop(self) -> None:
        """Give the next backward the plain all-reduce."""
        self.waves = self._next = None

    def _reduce(self, _: object, bucket: Any) -> torch.futures.Future[Tensor]:
        if self.scripts_hook is not None:
            return self.scripts_hook(bucket)  # type: ignore[no-any-return]
        waves = None if ddp_reducer.joins(self._wrapper) else self._next
        if bucket.index() == 0:
            self._pieces, self._tables = [], []
        if bucket.is_last() and waves is not None:
            self._next = None
            ddp_reducer.after_reducer(partial(self._end_backward, waves))
        if waves is None or bucket.buffer().is_sparse:
            return self._all_reduce(bucket.buffer())
        pieces = [self._scatter(bucket.buffer(), slots) for slots in self._cut(bucket.parameters())]
        self._pieces += pieces if ddp_reducer.has_ordered_buckets(self._wrapper) else reversed(pieces)
        done: torch.futures.Future[Tensor] = torch.futures.Future()
        done.set_result(bucket.buffer())
        return done

    def _all_reduce(self, buffer: Tensor) -> torch.futures.Future[Tensor]:
        """Do what DDP does without a hook."""
        group = self._wrapper.process_group
        divisor = group.size()
        if not ddp_reducer.divides_by_all_ranks(self._wrapper):
            num_active = torch.tensor(int(ddp_reducer.is_in_backward()))
            dist.all_reduce(num_active, group=group)
            divisor = int(num_active)
        work: Any = dist.all_reduce(buffer.div_(divisor), group=group, async_op=True)
        summed: torch.futures.Future[Tensor] = work.get_future().then(lambda future: future.value()[0])
        return summed

    def _cut(self, weights: Sequence[Tensor]) -> list[list[Slot]]:
        """Divide a bucket into runs that arrive one by one, and leave out the tables that are sent by rows."""
        runs: list[list[Slot]] = [[]]
        end = 0
        for weight in weights:
            if id(weight) not in self._indexes:  # the script has replaced it since DDP began, as by tying weights
                self._indexes[id(weight)] = len(self._weights)
                self._weights.append(weight)
            slot = Slot(self._indexes[id(weight)], end, end + weight.numel())
            end = slot.end
            if slot.index in self._by_rows:
                self._tables.append(weight)
            else:
                runs[-1].append(slot)
            if slot.index in self._by_rows or (end - runs[-1][0].start) * weight.itemsize >= self._piece_bytes:
                runs.append([])
        return list(filter(None, runs))

    def _scatter(self, buffer: Tensor, slots: Sequence[Slot]) -> Scattered:
        start = slots[0].start
        halved = HalvedSum(self._peering, next(self._tags), buffer[start : slots[-1].end])
        piece = Scattered(halved, [Slot(slot.index, slot.start - start, slot.end - start) for slot in slots])
        self._move_gradients_into(piece)  # which spares the reducer its copy from the bucket
        return piece

    def _move_gradients_into(self, piece: Scattered) -> list[tuple[Tensor, Tensor]]:
        """Make each gradient a view of its slot. Return the weights whose gradients cannot move, with their views."""
        unmoved = []
        for slot in piece.slots:
            weight = self._weights[slot.index]
            gradient = weight.grad
            if gradient is None or storage_id(gradient) == storage_id(piece.halved.flat):
                continue
            view = view_like(weight, piece.halved.flat[slot.start : slot.end])
            if type(gradient) is Tensor and is_only_user_of_storage(gradient) and not gradient.requires_grad:
                gradient.data = view
            else:
                unmoved.append((weight, view))
        return unmoved

    def _end_backward(self, waves: ExactWaves) -> None:
        pieces, self._pieces, self._last = self._pieces[::-1], [], waves
        num_ranks = self._peering.group.size()
        with waves.counts.waiting():
            for table in self._tables:  # in place, and only after its last use in the backward
                sum_rows(table, table.grad, 1 / num_ranks, num_ranks, self._peering.summed)
            for piece in reversed(pieces):
                piece.halved.reduce(1 / num_ranks)
        # The script shares the memory of these gradients, so they get their values at once.
        unmoved = [(weight, weight.grad, view) for piece in pieces for weight, view in self._move_gradients_into(piece)]
        for weight, _, view in unmoved:
            weight.grad = view
        waves.receive(pieces)
        for weight, own, view in unmoved:
            waves.note_cause("the script shares the memory of a gradient")
            assert own is not None
            own.data.copy_(view)
            weight.grad = own


def _connection_for(group: dist.ProcessGroup) -> tuple[Peering, Iterator[int]]:
    if group not in _connections:
        with _starting_batch_threads():
            own = private_group(group, "gloo", default_timeout(group))
        _connections[group] = Peering(own, _explained), (number % _NUM_TAGS for number in itertools.count())
    return _connections[group]


@contextmanager
def _starting_batch_threads() -> Iterator[None]:
    """On Linux, keep the threads that start now from taking the core of one that computes whenever a packet arrives.

    Gloo then reads more at a time, and so takes less processor time on a slow link.
    """
    with ExitStack() as stack:
        with suppress(AttributeError, OSError):
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield


def _explained(error: BaseException) -> ExchangeError:
    return ExchangeError(f"another rank has stopped, or has not answered within the group's timeout ({error})")
