"""An all-reduce in two halves, so that a backward can hide the first half and the next forward the second.

Each bucket of gradients is cut into one *shard* for each rank.

1. In the *reduce-scatter*, a rank sends every other rank that rank's shard, and sums what it gets for its own shard.
2. Between the halves, a rank can scale its own shard. One small all-reduce is enough to find the norm for clipping.
3. In the *all-gather*, a rank sends its summed shard to all others. Only one rank has computed each element, so all
   ranks end up with the same bits.

For example, three ranks have a bucket of 12 elements. Rank 1 sums elements 4 to 7, and sends 8 elements in each half.
That is as many as in a ring all-reduce.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.util import Finalize
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from wavelet.exchange.algorithms.all_reduce import AllReduce
from wavelet.exchange.buckets import NUM_BUCKETS_IN_HALVES, Bucket, BucketLayout
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.exchange import Gradients, Share
from wavelet.exchange.sync.ordered import OrderedAllReduce, Reduction
from wavelet.exchange.transport.channel import Channel
from wavelet.exchange.transport.transfer import Transfer


class ArrivingGradients(NamedTuple):
    """The ``indexes`` of some parameters, whose gradients are complete once the ``transfer`` has ended."""

    indexes: list[int]
    transfer: Transfer


class ScatteredSum:
    """The summed gradient between the two halves, when each rank has only its own shard of each bucket.

    A gradient outside the buckets, such as that of an embedding which is sent by rows, is complete on every rank.

    Args:
        buckets: The layout and the flat tensor of each bucket, in the order of the backward.
        gradients: The gradient of each parameter. Those in a bucket are views, which `gather` completes.

    Attributes:
        known: For each parameter, the part of its summed gradient that this rank has. All ranks must scale alike.
        counted: The part of ``known`` that this rank counts in a sum over the ranks, so that each element counts once.
    """

    def __init__(self, channel: Channel, buckets: Sequence[tuple[Bucket, Tensor]], gradients: Gradients) -> None:
        self.gradients = gradients
        self._channel = channel
        self._buckets = buckets
        self._in_shards: dict[int, Tensor] = {}
        ranks = channel.ranks
        for bucket, flat in buckets:
            shard = _shards_of(bucket, flat, ranks.size)[ranks.rank]
            start = int(shard.storage_offset())
            for slot, num_gradients in zip(bucket.slots, flat[bucket.num_elements :].tolist(), strict=True):
                if num_gradients:
                    self._in_shards[slot.index] = shard[max(0, slot.start - start) : max(0, slot.end - start)]
        self.known = [self._in_shards.get(index, gradient) for index, gradient in enumerate(gradients)]
        self.counted = [
            part if part is None or index in self._in_shards else _rows_of(part).tensor_split(ranks.size)[ranks.rank]
            for index, part in enumerate(self.known)
        ]

    def sum_over_ranks(self, number: float) -> float:
        """Return the sum of every rank's ``number``. All ranks must call this."""
        total = torch.tensor(number, dtype=torch.float64, device="cpu")
        try:
            dist.all_reduce(total, group=self._channel.ranks.group)
        except RuntimeError as error:
            raise self._channel.explained(error) from error
        return total.item()

    def gather(self) -> list[ArrivingGradients]:
        """Start the all-gather, and return its parts in the order in which they arrive, which is the forward's."""
        ranks = self._channel.ranks
        present = [index for index, gradient in enumerate(self.gradients) if gradient is not None]
        complete = [index for index in present if index not in self._in_shards]
        arriving = [ArrivingGradients(complete, Transfer(self._channel, 0, {}, {}))]
        for tag, (bucket, flat) in enumerate(reversed(self._buckets), start=len(self._buckets)):
            shards = _shards_of(bucket, flat, ranks.size)
            own = shards.pop(ranks.rank)
            indexes = [slot.index for slot in bucket.slots if slot.index in self._in_shards]
            transfer = Transfer(self._channel, tag, dict.fromkeys(shards, own), shards)
            arriving.append(ArrivingGradients(indexes, transfer))
        return arriving


class AllReduceInHalves(OrderedAllReduce):
    """Sends the buckets from rank to rank. Everything else travels in collectives, as in `OrderedAllReduce`.

    Args:
        choice: The user's settings, which must have no compression.
        channel: The connection to the other ranks, whose gradients must be on the CPU.
    """

    _num_buckets = NUM_BUCKETS_IN_HALVES

    def __init__(self, choice: AllReduce, channel: Channel) -> None:
        super().__init__(choice, channel)
        self._scattering: dict[int, tuple[Transfer, list[Tensor]]] = {}  # for each bucket, with the shards it receives
        self._gathering: list[Transfer] = []
        # The other ranks need this rank's shards even if its script ends without using the weights again. Unlike
        # `weakref.finalize`, this also runs at the end of a process that multiprocessing has forked.
        Finalize(self, _deliver, (self._gathering,), exitpriority=0)

    def reduce_scatter(self, wave: int, total: Gradients, share: Share) -> tuple[ScatteredSum, float]:
        """Do the first half of `finish`, with its arguments. Return the sum, and the divisor that makes it a mean."""
        flight = self._flights[wave]
        assert flight is not None
        layout, flats = flight.parcel.layout, flight.parcel.flats  # the flight forgets this list when it ends
        gradients, divisor = super().finish(wave, total, share)
        buckets = [(bucket, flat) for bucket, flat in zip(layout.buckets, flats, strict=True) if flat is not None]
        return ScatteredSum(self._channel, buckets, gradients), divisor

    def all_gather(self, scattered: ScatteredSum) -> list[ArrivingGradients]:
        """Start the second half. The caller must wait for all of it before the next backward.

        ``scattered`` is the result of the first half, the reduce-scatter.
        """
        arriving = scattered.gather()
        self._gathering[:] = [part.transfer for part in arriving]
        return arriving

    def finish(self, wave: int, total: Gradients, share: Share) -> tuple[Gradients, float]:
        scattered, divisor = self.reduce_scatter(wave, total, share)
        for part in self.all_gather(scattered):
            part.transfer.wait()
        return scattered.gradients, divisor

    def _num_collectives_for(self, layout: BucketLayout) -> int:
        """One collective sums the flags of all buckets, which every rank needs before the all-gather."""
        return 1

    def _put_bucket(self, flight: Reduction, wave: int, number: int, flat: Tensor) -> None:
        shards = _shards_of(flight.parcel.layout.buckets[number], flat, self.num_ranks)
        own = shards.pop(self._channel.ranks.rank)
        received = {peer: torch.empty_like(own) for peer in shards}
        self._scattering[number] = Transfer(self._channel, number, shards, received), list(received.values())

    def _complete(self, flight: Reduction, wave: int, gradients: Sequence[Tensor | None]) -> None:
        super()._complete(flight, wave, gradients)
        flags = [flag for bucket_flags in _flags_of(flight) for flag in bucket_flags.tolist()]
        self._channel.put(flight, wave, self._first_bucket, torch.tensor(flags, dtype=torch.float32, device="cpu"))

    def _receive_buckets(self, flight: Reduction) -> None:
        parcel = flight.parcel
        for number, (bucket, flat) in enumerate(zip(parcel.layout.buckets, parcel.flats, strict=True)):
            assert flat is not None
            own = _shards_of(bucket, flat, self.num_ranks)[self._channel.ranks.rank]
            transfer, received = self._scattering[number]
            transfer.wait()
            for shard in received:  # in the order of the ranks, so that delays change no bit
                own += shard
        self._scattering.clear()
        flags = _flags_of(flight)
        summed = flight.sent[self._first_bucket].split(list(map(len, flags)))
        for bucket_flags, total in zip(flags, summed, strict=True):
            bucket_flags.copy_(total)


def _shards_of(bucket: Bucket, flat: Tensor, num_ranks: int) -> dict[int, Tensor]:
    """Return a view of each rank's shard of a bucket."""
    return dict(enumerate(flat[: bucket.num_elements].tensor_split(num_ranks)))


def _flags_of(flight: Reduction) -> list[Tensor]:
    """Return a view of each bucket's flags, which say whether its parameters have gradients."""
    buckets = zip(flight.parcel.layout.buckets, flight.parcel.flats, strict=True)
    return [flat[bucket.num_elements :] for bucket, flat in buckets if flat is not None]


def _rows_of(gradient: Tensor) -> Tensor:
    rows: Tensor = gradient.coalesce().values() if gradient.is_sparse else torch.atleast_1d(gradient)
    return rows


def _deliver(transfers: Sequence[Transfer]) -> None:
    with suppress(ExchangeError):
        for transfer in transfers:
            transfer.wait()
