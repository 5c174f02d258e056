"""Averages weights over the ranks, by sending a header with each rank's coefficient and then buckets of weights.

An average is `begin`, `send` or `complete`, and then `means`. Its collectives are the header, one for each bucket, and
perhaps one for the model's buffers. Summed over the ranks, the header is
``[ranks with an update, checksum, squared checksum, each rank's share..., extras...]``.
"""

import zlib
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.devices.gradients import Gradients
from wavelet.exchange.buckets import BucketLayout, Parcel, Piece, Pieces
from wavelet.exchange.compression.codecs import Codec
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.transport.channel import Channel, Flight

_MODULUS = 2**20  # sums of squares of numbers below it are exact in 64 bits, for up to 4,096 ranks
_SHARES_OFFSET = 3  # the number of header entries before the ranks' shares


class Averaging(Flight):
    """One averaging of weights in flight."""

    parcel: Parcel

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.period = 0  # The period whose weights are averaged.
        self.state: Gradients | None = None  # The strategy's state, if that is sent instead of the weights.
        self.share = 0.0  # This rank's coefficient in the mean.
        self.peers: Sequence[int] | None = None  # The ranks to average over, or None for all.
        self.lane = 0  # The wave on whose stream it is launched.
        self.buffers: Tensor | None = None  # The model's buffers as one vector, if they are averaged too.
        self.since: tuple[Gradients, Gradients] | None = None  # The last synchronized weights, and the residuals.
        self.sent_buckets: set[int] = set()
        self.is_sent = False  # Whether all its collectives have been handed to the channel.

    def empty(self) -> None:
        super().empty()
        self.parcel.flats = []


class Weights:
    """Sends this rank's weights, multiplied by its share, and returns their means over the ranks.

    Args:
        codec: The codec for the change since the last synchronization, or None to send the weights themselves.
    """

    def __init__(self, channel: Channel, codec: Codec | None) -> None:
        self._channel, self._codec = channel, codec
        self._num_ranks = channel.ranks.size
        self.pieces: Sequence[Piece] | None = None
        """If set, layouts and means refer to these slices of the weights instead of whole parameters."""

    def of(self, wave: int) -> Sequence[Tensor]:
        """Return the current weights of a wave, or their pieces."""
        return self.cut(self._channel.runtime.weights[wave])

    def cut(self, tensors: Sequence[Any]) -> Sequence[Any]:
        """Cut tensors that are shaped like the weights into the same pieces."""
        return tensors if self.pieces is None else Pieces(self.pieces, tensors)

    def places(self, index: int) -> Sequence[int]:
        """Return the positions of parameter ``index``, or of its pieces, in the result of `of`."""
        if self.pieces is None:
            return [index]
        return [number for number, piece in enumerate(self.pieces) if piece.parameter == index]

    def begin(
        self,
        wave: int,
        number: int,
        layout: BucketLayout,
        *,
        live: bool,
        share: float,
        peers: Sequence[int] | None = None,
        extras: Sequence[float] = (),
        with_buffers: bool = False,
    ) -> Averaging:
        """Start the next average, and send its header.

        Args:
            wave: The wave whose weights are averaged.
            number: The number of the batch that waits for the average.
            layout: The weights to average, and their buckets.
            live: Whether this rank joins with an update, rather than from a flush.
            share: This rank's coefficient in the mean, or 0 if it has nothing new.
            peers: The ranks to average over, including this one, in ascending order; None for all.
            extras: Further header entries to sum over the ranks. All ranks must pass equally many.
            with_buffers: Whether the model's buffers are averaged too. All ranks must agree on this.
        """
        flight = self._channel.open(Averaging, number, len(layout.buckets) + with_buffers, self._check)
        flight.parcel = Parcel(layout, self.of(wave), share, lambda number, bucket: None)
        flight.share, flight.peers = share, peers
        # At a flush everything is launched on the first wave's stream, which has waited for all others.
        flight.lane = wave if live else 0
        checksum = zlib.crc32(repr(sorted(layout.places)).encode()) % _MODULUS
        shares = [share if rank == self._channel.ranks.rank else 0.0 for rank in range(self._num_ranks)]
        header = [live, checksum, checksum * checksum, *shares, *extras]
        self._channel.put(flight, flight.lane, 0, torch.tensor(header, dtype=torch.float64, device="cpu"))
        return flight

    def send(self, flight: Averaging, wave: int) -> None:
        """Send the unsent buckets with the current weights of ``wave``, or with zeros if this rank has no share."""
        tensors: Sequence[Any] = self.of(wave) if flight.state is None else flight.state
        for number, bucket in enumerate(flight.parcel.layout.buckets):
            if number not in flight.sent_buckets:
                flight.sent_buckets.add(number)
                weights = [tensors[slot.index].detach() if flight.share else None for slot in bucket.slots]
                packed = flight.parcel.pack if flight.since is None else partial(self._changes, flight)
                peers = range(self._num_ranks) if flight.peers is None and flight.since else flight.peers
                self._channel.put(flight, flight.lane, number + 1, packed(number, weights), peers)

    @torch.no_grad()
    def _changes(self, flight: Averaging, number: int, weights: Gradients) -> Tensor:
        """Encode the change since the last synchronization plus the old residual, and keep the new residual."""
        assert self._codec is not None
        assert flight.since is not None
        bucket = flight.parcel.layout.buckets[number]
        last_synced, residuals = ([state[slot.index] for slot in bucket.slots] for state in flight.since)
        if flight.share:
            weights = list(foreach.sub(weights, last_synced))  # type: ignore[arg-type]
            foreach.add_(weights, residuals)  # type: ignore[arg-type]
        flat = flight.parcel.pack(number, weights)[: bucket.num_elements]
        sent = self._codec.pack(flat)
        decoded = self._codec.unpack(sent, len(flat))
        if flight.share:
            flat -= decoded
            foreach.copy_(residuals, flight.parcel.views(number, flat))  # type: ignore[arg-type]
            if flight.share != 1:
                foreach.div_(residuals, flight.share)  # type: ignore[arg-type]
        flat.copy_(decoded)  # use the same lossy values as the other ranks
        return sent

    def complete(self, flight: Averaging, wave: int, buffers: Tensor | None) -> None:
        """Send the unsent buckets, and then ``buffers``: float64 values that are already multiplied by the share."""
        self.send(flight, wave)
        flight.buffers = buffers
        if buffers is not None:
            self._channel.put(flight, flight.lane, len(flight.parcel.layout.buckets) + 1, buffers)
        flight.is_sent = True

    def await_header(self, flight: Averaging) -> Tensor:
        """Wait for the header, and return the sums of the ``extras`` that it carried.

        Raises:
            ExchangeError: A rank is missing, or the ranks differ in what they exchange.
        """
        self._channel.wait(flight, lambda: flight.known)
        return flight.sent[0][_SHARES_OFFSET + self._num_ranks :]

    def num_live(self, flight: Averaging) -> int:
        """Return how many ranks joined with an update. The header must have arrived."""
        return int(flight.sent[0][0])

    def shares(self, flight: Averaging) -> float:
        """Return the sum of all ranks' shares. The header must have arrived."""
        return float(self._shares_of_ranks(flight).sum())

    def skip(self, flight: Averaging) -> None:
        """End the average after its header, which must have arrived. All ranks must do the same."""
        if flight.size > 1:
            self._channel.end(flight)

    @torch.no_grad()
    def means(self, flight: Averaging) -> Gradients:
        """Wait for the average, and return the mean of each weight or piece, or None for those that it omits.

        Raises:
            ExchangeError: A rank is missing, or the ranks differ in what they exchange.
        """
        assert flight.is_sent
        self._channel.wait(flight, lambda: flight.done)
        parcel, shares = flight.parcel, self._shares_of_ranks(flight)
        total = float(shares.sum() if flight.peers is None else shares[flight.peers].sum())
        for number, (flat, bucket) in enumerate(zip(parcel.flats, parcel.layout.buckets, strict=True), 1):
            assert flat is not None
            if parts := flight.parts.get(number):
                if flight.since is not None:
                    parts = self._unpacked(parts, flat, bucket.num_elements)
                summed, *later_parts = parts  # summing in rank order gives bitwise equal results on all ranks
                for part in later_parts:
                    summed += part
                flat[: len(summed)] = summed
            flat[: bucket.num_elements].div_(total)
        if flight.buffers is not None:  # these are summed over all ranks, not only over the peers
            flight.buffers /= self.shares(flight)
        means = parcel.gradients()
        if flight.since is not None:
            changed = [(mean, synced) for mean, synced in zip(means, flight.since[0], strict=True) if mean is not None]
            if changed:
                foreach.add_([mean for mean, _ in changed], [synced for _, synced in changed])  # type: ignore[misc]
        flight.empty()
        return means

    def _unpacked(self, parts: Sequence[Tensor], flat: Tensor, count: int) -> list[Tensor]:
        """Decode each rank's part of a bucket, and flag all its weights as present. ``flat`` holds this rank's part."""
        assert self._codec is not None
        flat[count:] = 1
        own = self._channel.ranks.rank if flat.dtype == torch.float32 else None  # a narrower dtype has rounded it
        return [flat[:count] if rank == own else self._codec.unpack(part, count) for rank, part in enumerate(parts)]

    def _shares_of_ranks(self, flight: Averaging) -> Tensor:
        return flight.sent[0][_SHARES_OFFSET : _SHARES_OFFSET + self._num_ranks]

    def _check(self, flight: Flight) -> None:
        checksum, squared = flight.sent[0][1:_SHARES_OFFSET].tolist()
        if checksum * checksum != self._num_ranks * squared:
            raise ExchangeError(
                f"the ranks differ in which parameters they have trained, after batch {flight.number}: freeze the same "
                "ones on all ranks."
            )
