"""DDP's communication hook for the waves. DDP keeps its buckets, its search for unused parameters and ``no_sync``."""

import itertools
import os
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from wavelet._utils._torch import ddp_reducer
from wavelet._utils._torch.ambient import never_compiled
from wavelet._utils._torch.distributed import default_timeout
from wavelet._utils._torch.foreign_memory import has_borrowed_memory
from wavelet._utils._torch.lookups import finish_updates
from wavelet._utils._torch.tensors import is_only_user_of_storage, storage_id, version_of
from wavelet.exact_waves import norms
from wavelet.exact_waves.counts import WaveCounts
from wavelet.exact_waves.waves import ExactWaves
from wavelet.exchange.buckets import LEAST_BYTES, NUM_BUCKETS_IN_HALVES, Slot, view_like
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.groups import private_group
from wavelet.exchange.sync.halves import Scattered
from wavelet.exchange.sync.rows import embeddings_of, sum_rows
from wavelet.exchange.transport.halves import HalvedSum
from wavelet.exchange.transport.transfer import Peering

_SHARED = "the script shares the memory of a gradient"
_NUM_TAGS = 2**20
"""Far more than the sums that can be in flight at once."""
_connections: weakref.WeakKeyDictionary[dist.ProcessGroup, tuple[Peering, Iterator[int]]] = weakref.WeakKeyDictionary()
"""For each group of DDP's, a group of ours and its tags. DDP's broadcast of buffers must not queue behind our data."""


def obstacle_in_settings(wrapper: DistributedDataParallel) -> str:
    """Return why the wrapper's present settings need the plain all-reduce, or an empty string."""
    if ddp_reducer.joins(wrapper):
        return "the script uses Join, under which a rank without data runs no backward"
    option = ddp_reducer.unknown_option(wrapper)
    return option and f"DDP has {option}, with which they are not known to work"


class _Bucket(NamedTuple):
    """One of DDP's buckets in the present backward, with the pieces that have been cut from it."""

    buffer: Tensor
    weights: list[Tensor]
    pieces: list[Scattered]


class WaveHook:
    """Registers itself with a wrapper, for good. All ranks must do so together.

    Attributes:
        waves: The waves for the backwards of the latest training forward, or None for the plain all-reduce.
        scripts_hook: A hook that the script has registered later, which takes the place of the plain all-reduce.
    """

    def __init__(self, wrapper: DistributedDataParallel) -> None:
        self.waves: ExactWaves | None = None
        self.scripts_hook: Any = None
        # The reducer holds this object where no collector sees it.
        self._wrapper = cast(DistributedDataParallel, weakref.proxy(wrapper))
        self._weights: list[Tensor] = list(wrapper.module.parameters())
        self._indexes = {id(weight): index for index, weight in enumerate(self._weights)}
        self._by_rows = set(embeddings_of(wrapper.module))
        trained = (weight for index, weight in enumerate(self._weights) if index not in self._by_rows)
        total_bytes = sum(weight.nbytes for weight in trained if weight.requires_grad)
        self._piece_bytes = max(total_bytes // NUM_BUCKETS_IN_HALVES, LEAST_BYTES)
        self._group = weakref.ref(wrapper.process_group)
        self._peering, self._tags = _connection_for(wrapper.process_group)
        self._last: ExactWaves | None = None  # those that have had the last exchange
        self._next: ExactWaves | None = None  # set anew for each backward, so that none gets them unprepared
        self._buckets: list[_Bucket] = []  # of this backward
        self._tables: list[Tensor] = []
        self._before: dict[int, tuple[Tensor | None, int]] = {}  # see `_restore_skipped`
        ddp_reducer.register_hook(wrapper, self._reduce)

    def new_waves(self, counts: WaveCounts) -> ExactWaves:
        """Return waves for this wrapper's buckets."""
        is_borrowed = not self._wrapper.gradient_as_bucket_view
        return ExactWaves(self._weights, self._peering, counts, is_borrowed=is_borrowed, model=self._wrapper.module)

    def obstacle(self) -> str:
        """Return why the wrapper cannot have the waves at present, or an empty string."""
        if self.scripts_hook is not None:
            return ddp_reducer.OWN_HOOK
        if self._wrapper.process_group is not self._group():
            return "DDP has got another process group"
        return obstacle_in_settings(self._wrapper)

    def prepare(self) -> None:
        """Finish the last exchange, since the next backward will overwrite its buckets."""
        if self._last is not None:
            self._last.finish("a further backward has followed before the next forward")
        self._next = self.waves

    def stop(self) -> None:
        """Give the next backward the plain all-reduce."""
        self.waves = self._next = None

    @never_compiled(callees_too=True)
    def _reduce(self, _: object, bucket: Any) -> torch.futures.Future[Tensor]:
        if self.scripts_hook is not None:
            return self.scripts_hook(bucket)  # type: ignore[no-any-return]
        if bucket.index() == 0:
            self._buckets, self._tables, self._before = [], [], {}
            if self.obstacle():  # which may have come since the forward
                self._next = None
        waves = self._next
        if bucket.is_last() and waves is not None:
            self._next = None
            ddp_reducer.after_reducer(partial(self._end_backward, waves))
        if waves is None or bucket.buffer().is_sparse:
            return self._all_reduce(bucket.buffer())
        buffer, weights = bucket.buffer(), bucket.parameters()
        pieces = [self._scatter(buffer, slots) for slots in self._cut(weights)]
        is_ordered = ddp_reducer.has_ordered_buckets(self._wrapper)
        self._buckets.append(_Bucket(buffer, weights, pieces if is_ordered else pieces[::-1]))
        # This spares the reducer its copy from the bucket.
        replaced = {id(weight): data for piece in pieces for weight, data in self._move_gradients_into(piece)}
        for weight in weights if ddp_reducer.may_skip_gradients(self._wrapper) else ():
            if (gradient := weight.grad) is not None:
                self._before[id(weight)] = replaced.get(id(weight)), version_of(gradient)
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
        return Scattered(halved, [Slot(slot.index, slot.start - start, slot.end - start) for slot in slots])

    def _outside_of(self, piece: Scattered) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield each weight whose gradient does not lie in its slot, with that gradient and a view of the slot."""
        for slot in piece.slots:
            weight = self._weights[slot.index]
            if (gradient := weight.grad) is not None and storage_id(gradient) != storage_id(piece.halved.flat):
                yield weight, gradient, view_like(weight, piece.halved.flat[slot.start : slot.end])

    def _move_gradients_into(self, piece: Scattered) -> list[tuple[Tensor, Tensor]]:
        """Make each gradient that can move a view of its slot. Return their weights, with the former data."""
        moved = []
        for weight, gradient, view in self._outside_of(piece):
            if not _obstacle_to_move(gradient, view):
                moved.append((weight, gradient.data))
                gradient.data = view
        return moved

    def _restore_skipped(self, weights: Iterable[Tensor]) -> set[int]:
        """Give the parameters that no rank has used their own gradients back, and return their ids.

        The reducer has written to all other gradients since their bucket's hook, which their versions show.
        """
        before, self._before = self._before, {}
        skipped = set()
        for weight in weights if ddp_reducer.may_skip_gradients(self._wrapper) else ():
            data, version = before.get(id(weight), (None, None))
            if weight.grad is None or version_of(weight.grad) == version:
                skipped.add(id(weight))
                if weight.grad is not None and data is not None:
                    weight.grad.data = data
        return skipped

    @never_compiled(callees_too=True)
    def _end_backward(self, waves: ExactWaves) -> None:
        buckets, self._buckets, self._last = self._buckets, [], waves
        skipped = self._restore_skipped(weight for bucket in buckets for weight in bucket.weights)
        pieces = [
            Scattered(halved, [slot for slot in slots if id(self._weights[slot.index]) not in skipped])
            for bucket in buckets
            for halved, slots in bucket.pieces
        ]
        num_ranks = self._peering.group.size()
        with waves.counts.waiting():
            for table in self._tables:  # in place, and only after its last use in the backward
                if id(table) not in skipped:
                    sum_rows(table, table.grad, 1 / num_ranks, num_ranks, self._peering.summed)
            for piece in pieces:
                piece.halved.reduce(1 / num_ranks)
        for piece in pieces:
            self._move_gradients_into(piece)
        # Through these, the script can see gradients without waiting, so they get their values at once.
        viewed = [weight.grad for bucket in buckets if self._is_viewed(bucket) for weight in bucket.weights]
        unmoved = [
            (*outside, _obstacle_to_move(*outside[1:])) for piece in pieces for outside in self._outside_of(piece)
        ]
        for weight, _, view, _ in unmoved:
            weight.grad = view
        try:
            waves.receive([piece for piece in reversed(pieces) if piece.slots])
            if viewed:
                waves.note_cause(_SHARED)
                finish_updates(viewed)
            for _, own, view, obstacle in unmoved:
                waves.note_cause(obstacle)
                own.data.copy_(view)
                norms.share_cuts(view, own)
        finally:
            for weight, own, *_ in unmoved:
                weight.grad = own

    def _is_viewed(self, bucket: _Bucket) -> bool:
        """Whether the script has kept a view of a gradient that lies in this bucket for good."""
        if not self._wrapper.gradient_as_bucket_view:
            return False
        num_own_views = sum(piece.halved.num_views for piece in bucket.pieces)
        return ddp_reducer.has_foreign_view(self._wrapper, bucket.buffer, bucket.weights, num_own_views)


def _obstacle_to_move(gradient: Tensor, view: Tensor) -> str:
    """Return why the script would notice if a gradient's data became a view of its slot, or an empty string."""
    if type(gradient) is not Tensor or gradient.requires_grad:
        return "a gradient is not an ordinary tensor"
    if not is_only_user_of_storage(gradient) or ddp_reducer.is_kept_natively(gradient) or has_borrowed_memory(gradient):
        return _SHARED
    if gradient.stride() != view.stride():
        strides = zip(gradient.shape, gradient.stride(), view.stride(), strict=True)
        if any(size > 1 and own != other for size, own, other in strides):
            return "a gradient has other strides than its weight"
    return ""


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
