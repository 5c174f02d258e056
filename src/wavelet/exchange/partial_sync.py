"""Plans layer-wise partial synchronization, that is, which layers each iteration of a period sends.

Local SGD synchronizes all layers at the end of a period, and overlaps nothing. DreamDDP (Tang et al., "DreamDDP:
Accelerating Data Parallel Distributed LLM Training with Layer-wise Scheduled Partial Synchronization", MLSys 2026)
gives each iteration some of the layers, so that their communication overlaps its computation. The paper sends a layer
once its gradient is ready; here it may be sent at once, as weights do not change before the update.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

import numpy as np
from torch import nn

from wavelet._utils.text.tables import Table, as_text, significant
from wavelet.exchange.buckets import BUCKET_BYTES, BucketLayout, Piece, cut

Layers = tuple[int, ...]


@dataclass(frozen=True)
class PartialSyncPlan:
    """Which layers each iteration of a period sends.

    Layers are counted from 0 in backward order: layer 0 is the model's last.

    Args:
        iteration_seconds: The duration of a forward and its backward, during which layers are sent.
        sending_seconds: The time to send each layer. All layers share one link.
        assignment: The layers that each iteration sends, in ascending order.
        extra: The subset of each iteration's layers that only fill idle link time. Apart from these repeats, each layer
            is sent exactly once per period.
    """

    iteration_seconds: float
    sending_seconds: tuple[float, ...]
    assignment: tuple[Layers, ...]
    extra: tuple[Layers, ...]

    @property
    def sent_seconds(self) -> tuple[float, ...]:
        """The time for which the link is busy in each iteration."""
        return tuple(math.fsum(self.sending_seconds[layer] for layer in layers) for layers in self.assignment)

    @property
    def waits(self) -> tuple[float, ...]:
        """The seconds that each iteration waits for its last layer after it has finished computing."""
        return tuple(max(0.0, seconds - self.iteration_seconds) for seconds in self.sent_seconds)

    @property
    def period(self) -> int:
        """The number of iterations after which the plan repeats."""
        return len(self.assignment)

    def __str__(self) -> str:
        """Return a table with one row per iteration, in which equal consecutive iterations are merged."""
        columns = ("iteration", "layers", "again", "sending, ms", "waits, ms")
        title = f"Partial synchronisation: iterations of {_milliseconds(self.iteration_seconds)} ms"
        table = Table(title, columns, numbers=("iteration", *columns[3:]))
        rows = zip(self.assignment, self.extra, self.sent_seconds, self.waits, strict=True)
        for (layers, extra, sent, waits), run in groupby(enumerate(rows), lambda numbered: numbered[1]):
            first, *others = [number for number, _ in run]
            number = f"{first}–{others[-1]}" if others else f"{first}"
            own = sorted({*layers} - {*extra})
            table.row(number, ranges(own, 22), ranges(extra, 12), _milliseconds(sent), _milliseconds(waits))
        return as_text(table) + (
            "Layers are counted from 0 in backward order. A long list ends with its length.\n"
            "The column 'again' has any layers that are sent an extra time on an idle link.\n"
        )


def partial_sync(
    iteration_seconds: float, sending_seconds: Sequence[float], period: int, *, fill: bool = True
) -> PartialSyncPlan:
    """Assign layers to the iterations of a period so that their communication times are balanced.

    Layers are taken from longest to shortest, and each goes to the iteration that sends the least so far. The busiest
    iteration then takes at most 4/3 of the optimum (Graham, "Bounds on multiprocessing timing anomalies", 1969). Equal
    arguments give the same plan in every process.

    Args:
        iteration_seconds: The duration of a forward and its backward.
        sending_seconds: The time to send each layer, in backward order.
        period: H, the number of iterations within which each layer is sent at least once.
        fill: Whether to use idle link time to send layers more than once per period.
    """
    parts: list[list[int]] = [[] for _ in range(period)]
    busy = [0.0] * period
    for layer in sorted(range(len(sending_seconds)), key=lambda layer: (-sending_seconds[layer], layer)):
        least = busy.index(min(busy))
        parts[least].append(layer)
        busy[least] += sending_seconds[layer]
    parts.sort(key=lambda part: min(part, default=len(sending_seconds)))
    extra = _extra_layers(iteration_seconds, sending_seconds, parts) if fill else [[]] * period
    return PartialSyncPlan(
        iteration_seconds,
        tuple(sending_seconds),
        tuple(tuple(sorted(part + more)) for part, more in zip(parts, extra, strict=True)),
        tuple(tuple(sorted(more)) for more in extra),
    )


def _extra_layers(
    iteration_seconds: float, sending_seconds: Sequence[float], parts: list[list[int]]
) -> list[list[int]]:
    """Return the extra layers that each iteration can send besides those in ``parts``, without waiting longer.

    Suppose that a layer was last sent *a* iterations ago, and is due again in *b*. Sending it now reduces its
    staleness, summed over the period, by a × b. The layer with the largest a × b is chosen first, and ties go to the
    layer that was sent longest ago.
    """
    sent = np.zeros((len(parts), len(sending_seconds)), dtype=bool)
    for iteration, part in enumerate(parts):
        sent[iteration, part] = True
    extra: list[list[int]] = []
    for iteration, part in enumerate(parts):
        since = np.roll(sent, -iteration, axis=0)[::-1].argmax(axis=0) + 1
        until = np.roll(sent, -iteration - 1, axis=0).argmax(axis=0) + 1
        left = iteration_seconds - math.fsum(sending_seconds[layer] for layer in part)
        extra.append([])
        for layer in np.lexsort((-since, -since * until)).tolist():
            if not sent[iteration, layer] and sending_seconds[layer] <= left:
                extra[-1].append(layer)
                left -= sending_seconds[layer]
        sent[iteration, extra[-1]] = True
    return extra


def ranges(layers: Sequence[int], width: int) -> str:
    """Format ascending layers like "0–3, 7". Text longer than ``width`` is cut, and ends with the number of layers."""
    parts = [f"{first}" if first == last else f"{first}–{last}" for first, last in _stretches(layers)]
    text = ", ".join(parts)
    if len(text) <= width:
        return text
    rest = f", … ({len(layers)})"
    while len(parts) > 1 and len(", ".join(parts)) + len(rest) > width:
        parts.pop()
    return ", ".join(parts) + rest


def _stretches(layers: Iterable[int]) -> Iterator[tuple[int, int]]:
    for _, stretch in groupby(enumerate(layers), lambda numbered: numbered[1] - numbered[0]):
        members = [layer for _, layer in stretch]
        yield members[0], members[-1]


def _milliseconds(seconds: float) -> str:
    return "0" if seconds == 0 else significant(1000 * seconds)


MARGIN = 1.25
"""The factor by which times may drift before a new plan is made.

To hold until then, a plan assumes that sending is slower by this factor.
"""

_MOST_LAYERS = 64  # more collectives would not improve the overlap
LEAST_BYTES = 2**16
"""The minimum size of a layer. Below it, starting a collective takes as long as sending, even on a slow link."""


@dataclass(frozen=True)
class Times:
    """The compute and communication times from which a plan is made.

    Args:
        iteration: The seconds that a forward and its backward take.
        latency: The seconds that an all-reduce takes regardless of its size.
        seconds_per_byte: The seconds that each byte adds to an all-reduce.
    """

    iteration: float
    latency: float
    seconds_per_byte: float

    @classmethod
    def by_size(cls, parameters: Sequence[nn.Parameter], period: int) -> Times:
        """Return nominal times without measuring, in which an iteration just hides its share of the weights."""
        return cls(MARGIN * sum(parameter.nbytes for parameter in parameters) / period, 0.0, 1.0)

    def differs(self, other: Times) -> bool:
        """Return whether these times differ enough from ``other`` to need a new plan."""
        return any(
            not 1 / MARGIN < (mine + 1e-12) / (theirs + 1e-12) < MARGIN
            for mine, theirs in (
                (self.iteration, other.iteration),
                (self.seconds_per_byte, other.seconds_per_byte),
            )
        )


def least_bytes(whole: int) -> int:
    """Return the minimum size of a layer, in a model of ``whole`` bytes."""
    return max(LEAST_BYTES, whole // _MOST_LAYERS)


def pieces_of(parameters: Sequence[nn.Parameter]) -> tuple[Piece, ...]:
    """Split the weights into the pieces that layers are built from, so that no piece is as large as several layers."""
    return cut(parameters, least_bytes(sum(parameter.nbytes for parameter in parameters)))


class PartialSyncSchedule:
    """The bucket layout that each update of a period sends. The layouts index the weight pieces from `pieces_of`.

    Args:
        times: The compute and communication times to plan from.
        trained: Whether each parameter was ever trained.
        period: H, the number of updates per period.
        fill: Whether to use idle link time to send layers more than once per period.
    """

    def __init__(
        self, times: Times, parameters: Sequence[nn.Parameter], trained: Sequence[bool], period: int, *, fill: bool
    ) -> None:
        pieces = pieces_of(parameters)
        own = [number for number in reversed(range(len(pieces))) if trained[pieces[number].parameter]]
        weights = [piece.of(parameters) for piece in pieces]
        self.whole = BucketLayout(weights, own, least_bytes(sum(weights[number].nbytes for number in own)))
        self.plan: PartialSyncPlan | None = None  # stays None if no weight is trained
        if not self.whole.buckets:
            self.layouts = [self.whole] * period
            return
        sent = [bucket.numel * bucket.dtype.itemsize for bucket in self.whole.buckets]
        sending = [MARGIN * (times.latency + times.seconds_per_byte * num_bytes) for num_bytes in sent]
        self.plan = partial_sync(times.iteration, sending, period, fill=fill)
        sent_together = ([self.whole.buckets[layer].slots for layer in layers] for layers in self.plan.assignment)
        orders = ([slot.index for slots in group for slot in slots] for group in sent_together)
        # Use as few buckets as possible, since each collective has a fixed cost.
        self.layouts = [BucketLayout(weights, order, BUCKET_BYTES, fewest=1) for order in orders]
