"""All-reduces gradients in buckets while the backward runs, in the same order on every rank.

For each update, the runtime calls `begins` before the last forward, runs the last backward inside `backward`, and gets
the summed gradients from `finish`. A ``flight`` is the all-reduce of one update, and its ``parcel`` holds the buckets'
tensors. A ``pattern`` has one flag per parameter, which says whether the parameter is being trained.
"""

import functools
import itertools
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy
import torch
from torch import Tensor, nn

from wavelet.devices.fingerprint import fingerprints
from wavelet.devices.gradients import Gradients
from wavelet.exchange.algorithms.all_reduce import AllReduce
from wavelet.exchange.buckets import NUM_BUCKETS, Bucket, BucketLayout, Parcel
from wavelet.exchange.compression.gradients import Coarse, Compression, Lower
from wavelet.exchange.compression.power_sgd import PowerSGD
from wavelet.exchange.counts import agreed, offer
from wavelet.exchange.errors import ExchangeError
from wavelet.exchange.exchange import Count
from wavelet.exchange.runtime import ExchangeRuntime, Share
from wavelet.exchange.sync.rows import NUM_COLLECTIVES, sum_rows
from wavelet.exchange.transport.channel import AmongRanks, Channel, Flight

_Tables = dict[int, Tensor | None]
"""The gradients of embeddings, by the indexes of their parameters."""
_NUM_FACTS = 5
_MODULUS = 2**20  # sums of squares of numbers below it are exact in 64 bits, for up to 4,096 ranks


class Reduction(Flight):
    """One all-reduce of gradients in flight."""

    parcel: Parcel

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.made: list[int] = []  # parameter indices, in the order of their (partial) gradients in the backward
        self.gone: set[int] = set()  # the buckets that have been sent
        self.here: defaultdict[int, set[int]] = defaultdict(set)  # per bucket, the parameters with a gradient
        self.full: list[int] = []  # the unsent buckets whose gradients are all ready
        self.unit: float | None = None  # the unit of this rank's share, once it has been sent
        self.weight: float | None = None  # the total weight of all ranks' parts, once it is known
        self.counts: Tensor | None = None  # the loss counts that this rank offers in place of its share
        self.embeddings: list[int] = []  # parameters that are sent by rows, after the buckets
        self.complete = False

    def empty(self) -> None:
        super().empty()
        self.parcel.flats = []


class OrderedAllReduce(AmongRanks):
    """Sums the gradients over the ranks, and sends each gradient only once.

    An exchange starts with a short *header*, which holds the number of microbatches that a rank contributes. The
    buckets follow, each as soon as the last backward has computed its gradients. A rank without data sends zeros. If
    the headers' counts sum to zero, all ranks have run out of data and no buckets follow.

    If an update uses the gradients of all waves, each rank's weight in the mean is sent between the header and the
    buckets. For an update that only predicts weights, the buckets are quantized, after a collective that finds their
    scales.
    """

    _num_buckets = NUM_BUCKETS

    def __init__(self, choice: AllReduce, channel: Channel) -> None:
        super().__init__(channel)
        self._bucket_bytes = int(choice.bucket_mb * 2**20)
        self._check_every = choice.check_every
        self._compression = Compression()
        if choice.compress == "powersgd":
            self._compression = PowerSGD(self.num_ranks)
        elif choice.compress is not None:
            self._compression = Lower({"bf16": torch.bfloat16, "fp16": torch.float16}[choice.compress], self.num_ranks)
        self._coarse = Coarse(self.num_ranks)
        self._num_before = 0  # the number of exchanges before the loaded checkpoint
        self._order: list[int] | None = None  # the order of gradients in rank 0's backward in the first exchange
        self._accumulated_once: set[int] = set()  # parameters that were accumulated only once in their latest backward
        self._layouts: dict[tuple[bool, ...], BucketLayout] = {}
        self._current: BucketLayout | None = None
        self._pattern: tuple[bool, ...] | None = None

    def attach(self, runtime: ExchangeRuntime) -> None:
        super().attach(runtime)
        usual = self.num_ranks * self._runtime.num_parts
        # Dividing by a power of two is exact, so it can be done early, at no cost, while copying into the bucket.
        self._factor = 1 / usual if self._compression.scales and usual & (usual - 1) == 0 else 1.0
        self._first_bucket = 1 if self._runtime.updates_per_wave else 2  # the number of the first bucket's collective
        self._flights: list[Reduction | None] = [None] * len(self._runtime.weights)
        self._leaving: list[Reduction | None] = [None] * len(self._runtime.weights)
        self._numbers: list[list[float]] = [[] for _ in self._runtime.weights]
        for wave in {*range(len(self._runtime.weights))} - {*self._runtime.predicting}:
            self._runtime.add_gradient_listener(wave, functools.partial(self._accumulated, wave))

    def begins(
        self, wave: int, number: int, count: int, numbers: Sequence[float], rate: float, trained: Sequence[bool]
    ) -> Count:
        """Open the all-reduce for the next update of ``wave``, and send its header.

        ``count`` is in batches, or in their parts under an asynchronous rule. The ranks average the ``numbers``.
        """
        weights = self._runtime.weights[wave]
        pattern = tuple(trained)
        layout = self._layout(pattern)
        is_coarse = wave in self._runtime.predicting
        size = 1 + len(layout.buckets) if is_coarse else self._num_collectives_for(layout)
        factor = (1.0 if is_coarse else self._factor) * self._runtime.inverse_loss_scale(wave)
        first = _no_residual if is_coarse else functools.partial(self._compression.first, wave)
        parcel = Parcel(layout, weights, factor, first)
        embeddings = self._embeddings(pattern)
        size += NUM_COLLECTIVES * len(embeddings)
        flight = self._channel.open(Reduction, number, self._first_bucket - 1 + size, self._check)
        flight.parcel, flight.embeddings = parcel, embeddings
        flight.must_be_known = self._pattern not in (None, pattern)
        self._pattern = pattern
        self._flights[wave] = flight
        num_exchanges = flight.exchange + self._num_before
        checksum = 0
        if self._check_every is not None and num_exchanges % self._check_every == 0:
            with self._runtime.wave_stream(wave):  # so that it runs after the wave's last update
                checksum = _weights_checksum(weights)
        header = _header(count, zlib.crc32(bytes(pattern)) % _MODULUS, checksum, numbers)
        self._channel.put(flight, wave, 0, header)
        return flight

    def skip(self, wave: int) -> None:
        flight = self._flights[wave]
        assert flight is not None
        self._flights[wave] = None
        self._channel.end(flight)

    @contextmanager
    def backward(self, wave: int) -> Iterator[None]:
        flight = self._flights[wave]
        assert flight is not None
        self._leaving[wave] = flight
        if not self._runtime.updates_per_wave and wave not in self._runtime.predicting:
            self._may_send(flight, wave)  # sends this rank's share ahead of the first bucket
        try:
            yield
        finally:
            self._leaving[wave] = None
        parts = Counter(flight.made)
        self._accumulated_once -= {index for index, number in parts.items() if number > 1}
        self._accumulated_once |= {index for index, number in parts.items() if number == 1}
        if self._runtime.updates_per_wave:
            weights = self._runtime.weights[wave]
            self._complete(flight, wave, [parameter.grad for parameter in weights])
            for index, parameter in enumerate(weights):
                if index not in flight.embeddings:  # `finish` sends the embeddings
                    parameter.grad = None

    def finish(self, wave: int, total: Gradients, share: Share) -> tuple[Gradients, float]:
        """Send the unsent gradients in ``total``, and return the sums with the divisor that makes them a mean."""
        flight, self._flights[wave] = self._flights[wave], None
        assert flight is not None
        if not self._runtime.updates_per_wave:
            self._send_share(flight, wave, share)
            self._channel.wait(flight, lambda: flight.known and flight.has(1))
            self._weigh(flight)
        if not flight.complete:
            self._complete(flight, wave, total)
        tables = {index: total[index] for index in flight.embeddings}
        if wave in self._runtime.predicting:  # the round's sum is still needed
            tables = {index: None if gradient is None else gradient.clone() for index, gradient in tables.items()}
            self._runtime.release_sum(wave)
        self._channel.wait(flight, lambda: flight.known)
        weight = flight.total if flight.weight is None else flight.weight
        by_rows: _Tables = {}
        if wave in self._runtime.predicting:
            by_rows = self._exchange_coarsely(flight, wave, tables, weight or 1.0)
        elif isinstance(self._compression, PowerSGD):
            self._exchange_factors(flight, wave, self._compression)
        else:
            by_rows = self._exchange_rows(flight, wave, tables, flight.parcel.factor)
            self._channel.wait(flight, lambda: flight.done)
            self._receive_buckets(flight)
        self._numbers[wave] = _mean_numbers(flight.sent[0])
        if self._order is None and wave not in self._runtime.predicting:
            self._learn_order(flight.made, len(total))
        gradients = [by_rows.get(index, gradient) for index, gradient in enumerate(flight.parcel.gradients())]
        flight.empty()
        return gradients, 1.0 if wave in self._runtime.predicting else weight * self._factor

    def numbers(self, wave: int) -> list[float]:
        return self._numbers[wave]

    def resting_bytes(self) -> int:
        weights = self._runtime.weights
        layout = self._current or self._layout(tuple(parameter.requires_grad for parameter in weights[0]))
        flags = sum(len(bucket.slots) * bucket.dtype.itemsize for bucket in layout.buckets)
        largest = max((bucket.nbytes for bucket in layout.buckets), default=0)
        compressing = len(weights) - len(self._runtime.predicting)
        kept = self._compression.resting_bytes(layout, compressing)
        return len(weights) * flags + kept + self._channel.ranks.transport_bytes(largest)

    def state_dict(self) -> dict[str, Any]:
        return {
            "order": self._order,
            "num_exchanges": self._num_before + self._channel.num_opened,
            "compression": self._compression.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._order = state["order"]
        self._layouts.clear()
        self._current = None
        self._num_before = state["num_exchanges"] - self._channel.num_opened
        self._compression.load_state_dict(state["compression"])

    @property
    def overlaps(self) -> bool:  # type: ignore[override]
        return self._order is not None  # learning the order changes the bucket layout

    def _embeddings(self, pattern: tuple[bool, ...]) -> list[int]:
        """Return the parameters that are sent by rows. Error feedback would fill the other rows too."""
        is_exact = type(self._compression) is Compression
        return [index for index in self._runtime.embeddings if is_exact and pattern[index]]

    def _layout(self, pattern: tuple[bool, ...]) -> BucketLayout:
        if pattern not in self._layouts:
            order = self._order or list(reversed(range(len(pattern))))
            embeddings = self._embeddings(pattern)
            own = [index for index in order if pattern[index] and index not in embeddings]
            self._layouts[pattern] = BucketLayout(self._runtime.weights[0], own, self._bucket_bytes, self._num_buckets)
        layout = self._layouts[pattern]
        self._current = layout
        return layout

    def _accumulated(self, wave: int, index: int) -> None:
        if (flight := self._leaving[wave]) is not None:
            flight.made.append(index)
            if index in self._accumulated_once and index not in flight.embeddings:
                self._gather(flight, wave, index)

    def _gather(self, flight: Reduction, wave: int, index: int) -> None:
        """Record that the gradient of parameter ``index`` is ready, and send the complete buckets if allowed."""
        number, _ = flight.parcel.layout.places[index]
        if number in flight.gone:
            raise ValueError(
                f"parameter {index} of the model received a second gradient after the first had been sent: use "
                "activation checkpointing with use_reentrant=False."
            )
        flight.here[number].add(index)
        if len(flight.here[number]) < len(flight.parcel.layout.buckets[number].slots):
            return
        if number not in flight.full:
            flight.full.append(number)
        if not self._runtime.updates_per_wave and not self._may_send(flight, wave):
            return
        for full in flight.full:
            indexes = [slot.index for slot in flight.parcel.layout.buckets[full].slots]
            self._send(flight, wave, full, self._runtime.take_gradients(wave, indexes))
        flight.full.clear()

    def _may_send(self, flight: Reduction, wave: int) -> bool:
        """Send this rank's share once its earlier parts are summed, and return whether all shares have arrived."""
        if flight.unit is None:
            share = self._runtime.round_share(wave, flight.number)
            if share is None:
                return False
            self._send_share(flight, wave, share)
        if not flight.has(1):
            return False
        self._weigh(flight)
        return True

    def _send_share(self, flight: Reduction, wave: int, share: Share) -> None:
        """Send this rank's weight in the mean, unless it has been sent already."""
        if flight.unit is None:
            flight.unit = share.unit
            told = torch.tensor([share.size * share.unit, share.unit, 1], dtype=torch.float64, device="cpu")
            if self._runtime.loss_counts is not None:
                flight.counts = offer(self._runtime.loss_counts)
                told = torch.cat([told, flight.counts])
            self._channel.put(flight, wave, 1, told * (share.size > 0))

    def _weigh(self, flight: Reduction) -> None:
        """Compute the total weight of all ranks in their mean unit, and scale this rank's gradients to that unit."""
        if flight.weight is not None:
            return
        assert flight.unit is not None
        weight, units, num_ranks = flight.sent[1][:3].tolist()
        if flight.counts is not None and (common := agreed(flight.counts, flight.sent[1][3:], num_ranks)):
            flight.unit, weight = common
            units = weight
        unit = units / num_ranks if num_ranks else flight.unit
        flight.parcel.factor *= flight.unit / unit
        flight.weight = weight / unit

    def _complete(self, flight: Reduction, wave: int, gradients: Sequence[Tensor | None]) -> None:
        """Send the buckets that have not been sent yet."""
        for number, bucket in enumerate(flight.parcel.layout.buckets):
            if number not in flight.gone:
                self._send(flight, wave, number, [gradients[slot.index] for slot in bucket.slots])
        flight.complete = True

    def _send(self, flight: Reduction, wave: int, number: int, gradients: Sequence[Tensor | None]) -> None:
        slots = flight.parcel.layout.buckets[number].slots
        for slot, gradient in zip(slots, gradients, strict=True):
            if gradient is not None and gradient.layout != torch.strided:
                raise ValueError(
                    f"parameter {slot.index} of the model has a sparse gradient, which is not exchanged: use "
                    "sparse=False."
                )
        flight.gone.add(number)
        flat = flight.parcel.pack(number, gradients)
        if wave not in self._runtime.predicting and not isinstance(self._compression, PowerSGD):
            self._put_bucket(flight, wave, number, flat)

    def _num_collectives_for(self, layout: BucketLayout) -> int:
        return self._compression.collectives * len(layout.buckets)

    def _put_bucket(self, flight: Reduction, wave: int, number: int, flat: Tensor) -> None:
        """Start to sum the packed bucket ``number`` over the ranks."""
        packed = self._compression.pack(wave, number, flight.parcel.layout.buckets[number], flat)
        self._channel.put(flight, wave, number + self._first_bucket, packed)

    def _receive_buckets(self, flight: Reduction) -> None:
        """Put the sums into the flight's buckets, once all of its collectives have ended."""
        for number, flat in enumerate(flight.parcel.flats):
            assert flat is not None
            flight.parcel.flats[number] = self._compression.unpack(flat, flight.sent[number + self._first_bucket])

    def _summing(self, flight: Reduction, wave: int, first: int) -> Callable[[Tensor], Tensor]:
        """Return a blocking all-reduce, whose calls are the collectives of ``flight`` from number ``first`` on."""
        numbers = itertools.count(first)

        def summed(tensor: Tensor) -> Tensor:
            number = next(numbers)
            self._channel.put(flight, wave, number, tensor)
            self._channel.wait(flight, lambda: flight.has(number))
            return flight.sent.pop(number)

        return summed

    def _exchange_rows(self, flight: Reduction, wave: int, tables: _Tables, factor: float) -> _Tables:
        """Return the sums of the embeddings' gradients, times ``factor``. Their collectives follow the buckets'."""
        first = flight.size - NUM_COLLECTIVES * len(tables)
        summed, weights = self._summing(flight, wave, first), self._runtime.weights[wave]
        return {index: sum_rows(weights[index], own, factor, self.num_ranks, summed) for index, own in tables.items()}

    def _exchange_factors(self, flight: Reduction, wave: int, compression: PowerSGD) -> None:
        """Run PowerSGD in update order, because it starts from the previous exchange's factors and error."""
        flats = [flat for flat in flight.parcel.flats if flat is not None]
        compression.reduce(
            flight.parcel.layout, flats, self._runtime.weights[wave], self._summing(flight, wave, self._first_bucket)
        )

    def _exchange_coarsely(self, flight: Reduction, wave: int, tables: _Tables, weight: float) -> _Tables:
        """Average the buckets in place through a quantized all-reduce, and return the means of ``tables``.

        ``weight`` is the total weight of all ranks' parts.
        """
        flats = [flat for flat in flight.parcel.flats if flat is not None]
        ends = [bucket.num_elements for bucket in flight.parcel.layout.buckets]
        gradients = [flat[:end] for flat, end in zip(flats, ends, strict=True)]
        flags = [flat[end:] for flat, end in zip(flats, ends, strict=True)]
        scales_and_flags = [*map(self._coarse.largest, gradients), *(flag.float() for flag in flags)]
        # The list is empty if only embeddings are trained.
        scales_and_flags = scales_and_flags or [self._runtime.weights[wave][0].new_zeros(1)]
        self._channel.put(flight, wave, self._first_bucket, torch.cat(scales_and_flags))
        self._channel.wait(flight, lambda: flight.has(self._first_bucket))
        summed = flight.sent[self._first_bucket].split([len(vector) for vector in scales_and_flags])
        for number, (gradient, largest) in enumerate(zip(gradients, summed, strict=False), self._first_bucket + 1):
            self._channel.put(flight, wave, number, self._coarse.pack(gradient, largest))
        by_rows = self._exchange_rows(flight, wave, tables, flight.parcel.factor / weight)
        self._channel.wait(flight, lambda: flight.done)
        for number, (gradient, largest) in enumerate(zip(gradients, summed, strict=False), self._first_bucket + 1):
            self._coarse.unpack(gradient, flight.sent[number], largest / weight)
        for flag, count in zip(flags, summed[len(flags) :], strict=False):
            flag.copy_(count)
        return by_rows

    def _check(self, flight: Flight) -> None:
        """Raise an `ExchangeError` if the header shows that the ranks' trained parameters or weights differ.

        Gloo aborts the process if matching collectives differ in size. So when the set of trained parameters changes,
        `begins` requires this check before anything else is sent.
        """
        count, pattern, pattern_squared, checksum, checksum_squared = flight.sent[0][:_NUM_FACTS].tolist()
        if count and pattern * pattern != self.num_ranks * pattern_squared:
            raise ExchangeError(
                "the ranks differ in which parameters require a gradient: freeze the same ones on all ranks, before "
                "the same batch."
            )
        if checksum * checksum != self.num_ranks * checksum_squared:
            raise ExchangeError(
                "the weights of the ranks differ, found by check_every: something writes to them on some ranks only, "
                "or draws random numbers in an update."
            )

    def _learn_order(self, made: Sequence[int], num_parameters: int) -> None:
        """Order the buckets by rank 0's backward. This runs after the first exchange, while no other is in flight.

        Gradients that are accumulated several times go last, so that they do not delay the others in their buckets.
        """
        last = {index: place for place, index in enumerate(made)}
        ready = sorted(last, key=lambda index: (made.count(index) > 1, last[index]))
        never = [index for index in reversed(range(num_parameters)) if index not in last]
        self._order = self._channel.ranks.of_first([*ready, *never])
        self._layouts.clear()


def _no_residual(number: int, bucket: Bucket) -> None:
    """Return None, so that a `Parcel` starts each bucket empty."""


def _header(count: int, pattern: int, checksum: int, numbers: Sequence[float]) -> Tensor:
    """Build the float64 header: the count, two checksums with their squares, and the hyperparameters ``numbers``.

    A rank without microbatches sends zeros for the hyperparameters.
    """
    # Split each number into two short parts whose sums are exact, so that the mean of equal numbers is unchanged.
    exact = numpy.array(numbers, dtype=numpy.float64) * (count > 0)
    coarse = exact.astype(numpy.float32).astype(numpy.float64)
    facts = [count, pattern, pattern * pattern, checksum, checksum * checksum, count > 0]
    return torch.tensor([*facts, *coarse.tolist(), *(exact - coarse).tolist()], dtype=torch.float64, device="cpu")


def _mean_numbers(header: Tensor) -> list[float]:
    """Return the mean hyperparameters of the ranks that have microbatches, from the summed header."""
    num_ranks, *sums = header[_NUM_FACTS:].tolist()
    half = len(sums) // 2
    return [coarse / num_ranks + rest / num_ranks for coarse, rest in zip(sums[:half], sums[half:], strict=True)]


def _weights_checksum(weights: Sequence[nn.Parameter]) -> int:
    """Return a checksum of the weights' values."""
    return zlib.crc32(repr(fingerprints(weights)).encode()) % _MODULUS
