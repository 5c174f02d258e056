"""Describes the compute times and gradient sizes of a model's layers, from a profile or from given numbers."""

from dataclasses import dataclass, replace
from itertools import accumulate

from wavelet.budget.costs import chain_of, contention_under
from wavelet.budget.interlock import Interlock
from wavelet.budget.profile import NO_CONTENTION, Contention, Profile

SHARED = Contention(2.0, 2.0)
"""The contention that is assumed without a measurement: concurrent work takes twice as long, so waves gain nothing."""


@dataclass(frozen=True)
class Layers:
    """The costs of one batch on a rank that has its host to itself.

    Args:
        forward: The seconds of each layer's forward, in forward order.
        backward: The seconds of each layer's backward, in forward order.
        bytes: The size of each layer's gradient, which is also that of its weights, in forward order.
        update: The seconds of the optimizer step.
        input: The seconds of reading a batch, which can overlap with computation.
        copy: The seconds of copying a batch to the device.
        samples: The batch size.
        contention: The factors by which a wave's work slows down while another wave computes.
        activations: The bytes that a layer passes to the next layer.
        variation: The relative compute times of some batches. Each rank draws one of them in every iteration.

    Raises:
        ValueError: There is no layer, the lists differ in length, or a number is out of range.
    """

    forward: tuple[float, ...]
    backward: tuple[float, ...]
    bytes: tuple[float, ...]
    update: float = 0.0
    input: float = 0.0
    copy: float = 0.0
    samples: int = 1
    contention: Contention = SHARED
    activations: float = 0.0
    variation: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        lengths = [len(self.forward), len(self.backward), len(self.bytes)]
        if lengths[0] < 1 or len(set(lengths)) != 1:
            raise ValueError(
                f"forward, backward and bytes have {lengths[0]}, {lengths[1]} and {lengths[2]} numbers: "
                "give one of each for every layer, and at least one layer"
            )
        if min(*self.forward, *self.backward, *self.bytes, self.update, self.input, self.copy, self.activations) < 0:
            raise ValueError("seconds and bytes cannot be negative")
        if self.compute == 0:
            raise ValueError("forward, backward and update take no time at all: give seconds, one for every layer")
        if self.samples < 1:
            raise ValueError(f"samples is {self.samples}: a batch has at least 1")
        if min(self.contention) <= 0:
            raise ValueError(f"contention is {min(self.contention):g}: it must be above 0, and 1 is none")

    @property
    def num_layers(self) -> int:
        """The number of layers."""
        return len(self.forward)

    @property
    def size(self) -> float:
        """Bytes of all gradients."""
        return sum(self.bytes)

    @property
    def compute(self) -> float:
        """Seconds of forward, backward and update, one after the other."""
        return sum(self.forward) + sum(self.backward) + self.update

    @property
    def alone(self) -> float:
        """The seconds per iteration of the plain loop on one rank, with the next batch being prefetched."""
        return max(self.input + self.copy, self.compute)

    def scaled(self, factor: float, variation: tuple[float, ...] = ()) -> Layers:
        """The same layers, whose computation takes ``factor`` times as long."""
        forward = tuple(factor * seconds for seconds in self.forward)
        backward = tuple(factor * seconds for seconds in self.backward)
        return replace(self, forward=forward, backward=backward, update=factor * self.update, variation=variation)

    def left(self) -> list[float]:
        """Return the seconds that the backward needs for the last layer, for the last two layers, and so on."""
        return list(accumulate(reversed(self.backward)))

    def cut(self, least_bytes: float) -> Layers:
        """Return the same costs with each large layer cut into equal pieces of at least ``least_bytes``.

        The backward of a layer that is cut still gives all of its gradients at its end.
        """
        parts = [max(1, int(size // least_bytes)) for size in self.bytes]
        return replace(
            self,
            forward=tuple(
                t for seconds, n in zip(self.forward, parts, strict=True) for t in (seconds, *[0.0] * (n - 1))
            ),
            backward=tuple(
                t for seconds, n in zip(self.backward, parts, strict=True) for t in (*[0.0] * (n - 1), seconds)
            ),
            bytes=tuple(size / n for size, n in zip(self.bytes, parts, strict=True) for _ in range(n)),
        )


def layers_of(profile: Profile, waves: int = 1, interlock: Interlock | None = None) -> Layers:
    """Convert a profile into layer costs, with one layer for each of the profile's blocks.

    The time that the user's loop spends between two forwards counts as part of the first layer's forward.

    Args:
        waves: The number of waves. The times are those of the nearest number that the profile has measured.
        interlock: The points at which a forward waits for earlier backwards, or None if the waves run freely.
    """
    chain = chain_of(profile, waves)
    contention = profile.timing(waves).contention if interlock is None else contention_under(profile, interlock)
    return Layers(
        forward=chain.forward_seconds,
        backward=chain.backward_seconds,
        bytes=tuple(map(float, profile.bytes.gradients)),
        update=chain.update_seconds,
        samples=profile.samples,
        contention=contention if waves > 1 else NO_CONTENTION,
    )
