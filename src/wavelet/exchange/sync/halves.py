"""The first half of an engine's all-reduce under ``AllReduce(overlap_forward=True)``. Exact waves do the second."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from wavelet.devices.gradients import Gradients, divide_
from wavelet.exchange.algorithms.all_reduce import AllReduce
from wavelet.exchange.buckets import NUM_BUCKETS_IN_HALVES, BucketLayout, Slot
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.runtime import Share
from wavelet.exchange.sync.ordered import OrderedAllReduce, Reduction
from wavelet.exchange.transport.channel import Channel
from wavelet.exchange.transport.halves import HalvedSum
from wavelet.exchange.transport.transfer import Peering


class Scattered(NamedTuple):
    """A bucket between the two halves of its all-reduce."""

    halved: HalvedSum
    slots: Sequence[Slot]


class AllReduceInHalves(OrderedAllReduce):
    """Reduce-scatters the buckets. Everything else travels in collectives, as in `OrderedAllReduce`.

    Args:
        choice: The user's settings, which must have no compression.
        channel: The connection to the other ranks, whose gradients must be on the CPU.
    """

    _num_buckets = NUM_BUCKETS_IN_HALVES

    def __init__(self, choice: AllReduce, channel: Channel) -> None:
        super().__init__(choice, channel)
        self.peering = Peering(channel.ranks.group, _explaining_once(channel))
        self._sums: dict[int, HalvedSum] = {}  # by the number of the bucket

    def reduce_scatter(self, wave: int, total: Gradients, share: Share) -> tuple[Gradients, list[Scattered]]:
        """Take the place of `finish`. Return the mean gradients, and the buckets in the order of the forward.

        A gradient in a bucket is a view of its sum, and is complete only after the all-gather.
        """
        flight = self._flights[wave]
        assert flight is not None
        layout = flight.parcel.layout
        gradients, divisor = self.finish(wave, total, share)
        buckets = [Scattered(self._sums.pop(number), bucket.slots) for number, bucket in enumerate(layout.buckets)]
        if divisor not in (0, 1):
            divide_([halved.own for halved, _ in buckets], divisor)
            divide_([gradient for index, gradient in enumerate(gradients) if index not in layout.places], divisor)
        return gradients, buckets[::-1]

    def _num_collectives_for(self, layout: BucketLayout) -> int:
        """One collective sums the flags of all buckets, which every rank needs before the all-gather."""
        return 1

    def _put_bucket(self, flight: Reduction, wave: int, number: int, flat: Tensor) -> None:
        self._sums[number] = HalvedSum(self.peering, number, flat[: flight.parcel.layout.buckets[number].num_elements])

    def _complete(self, flight: Reduction, wave: int, gradients: Sequence[Tensor | None]) -> None:
        super()._complete(flight, wave, gradients)
        flags = [flag for bucket_flags in _flags_of(flight) for flag in bucket_flags.tolist()]
        self._channel.put(flight, wave, self._first_bucket, torch.tensor(flags, dtype=torch.float32, device="cpu"))

    def _receive_buckets(self, flight: Reduction) -> None:
        for halved in self._sums.values():
            halved.reduce()
        flags = _flags_of(flight)
        summed = flight.sent[self._first_bucket].split(list(map(len, flags)))
        for bucket_flags, total in zip(flags, summed, strict=True):
            bucket_flags.copy_(total)


def _explaining_once(channel: Channel) -> Callable[[BaseException], ExchangeError]:
    """All buckets in flight fail for one cause, and finding it takes seconds."""
    found: list[ExchangeError] = []

    def explain(error: BaseException) -> ExchangeError:
        if not found:
            found.append(channel.explained(error))
        return ExchangeError(str(found[0]), found[0].suspect)

    return explain


def _flags_of(flight: Reduction) -> list[Tensor]:
    """Return a view of each bucket's flags, which say whether its parameters have gradients."""
    buckets = zip(flight.parcel.layout.buckets, flight.parcel.flats, strict=True)
    return [flat[bucket.num_elements :] for bucket, flat in buckets if flat is not None]
