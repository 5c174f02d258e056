"""Implements elastic averaging SGD (EASGD), which pulls each rank's weights and a shared center toward each other."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from wavelet._utils._torch import foreach
from wavelet.exchange.algorithms.strategy import Strategy, Trajectory
from wavelet.exchange.choice import check_number


@dataclass(frozen=True, eq=False, kw_only=True)
class EASGD(Strategy):
    """Elastic averaging: after each period, ranks move toward a center x̃, which moves toward their mean x̄.

    The update is x ← x − α(x − x̃) and x̃ ← x̃ + β(x̄ − x̃), with β = Nα for N ranks, which preserves the sum of the
    ranks' weights and the center. See Zhang, Choromanska, LeCun, "Deep learning with Elastic Averaging SGD", NeurIPS
    2015.

    By default the ranks update synchronously, and each stores the center, one more copy of the weights. Their weights
    differ until a flush moves the center once more and sets them to it. The other arguments are those of `Strategy`,
    except ``compress``.

    Args:
        moving_rate: β, in (0, 1]. Each rank moves by α = β/N.
        asynchronous: Whether rank 0 holds the center and each rank updates it when ready: x ← x − d and x̃ ← x̃ + d,
            with d = α(x − x̃). Results then depend on timing.

    Raises:
        ValueError: An argument is invalid.
    """

    moving_rate: float = 0.9
    asynchronous: bool = False  # type: ignore[misc]

    unites: ClassVar[bool] = False
    centre: ClassVar[str] = "centre"

    def __post_init__(self) -> None:
        if self.moving_rate != 1:
            check_number("moving_rate", self.moving_rate, "a number above 0, at most 1", most=1)
        super().__post_init__()

    @property
    def keeps(self) -> Mapping[str, bool]:
        return {"centre": True}

    def merge(self, me: Trajectory, mean: list[Tensor]) -> None:
        """Make the synchronous update at the end of a period. ``mean`` is x̄."""
        centre = me.keep("centre")
        foreach.lerp_(me.weights, centre, self.moving_rate / me.size)
        foreach.lerp_(centre, mean, self.moving_rate)

    def letters(self, me: Trajectory) -> Iterable[tuple[int, Sequence[Tensor]]]:
        """Return the asynchronous message that ends a period: this rank's weights x, addressed to rank 0."""
        return [(0, me.weights)]

    def arrived(self, me: Trajectory, sender: int | None, letter: list[Tensor]) -> Sequence[Tensor] | None:
        """On rank 0, move the center toward the weights in ``letter`` and reply with d.

        If ``sender`` is None, ``letter`` is that reply, which this rank subtracts from its weights.
        """
        if sender is None:
            foreach.sub_(me.weights, letter)
            return None
        pull = foreach.sub(letter, me.keep("centre"))
        foreach.mul_(pull, self.moving_rate / me.size)
        foreach.add_(me.keep("centre"), pull)
        return pull

    def close(self, me: Trajectory, mean: list[Tensor] | None) -> None:
        if mean is not None:
            self.merge(me, mean)
        foreach.copy_(me.weights, me.keep("centre"))
