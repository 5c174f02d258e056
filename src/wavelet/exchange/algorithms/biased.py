"""Implements biased local SGD, in which slower ranks make fewer updates so that all finish a period together."""

import time
from collections.abc import Sequence
from dataclasses import dataclass

from wavelet.exchange.algorithms.strategy import LocalSGD, Trajectory
from wavelet.exchange.choice import Training, check_each, check_whole

_MEASURED_PERIOD = 1  # the index of the period that measures speeds; period 0 includes setup costs
_MAX_INITIAL_UPDATES = 10  # the maximum number of updates per period until the measured speeds apply


@dataclass(frozen=True, eq=False)
class BiasedLocalSGD(LocalSGD):
    """Local SGD in which slower ranks take fewer steps, so that all ranks finish a period together.

    In Lim et al., "Biased Local SGD", 2025, slow ranks also train on the samples with the highest loss; give them a
    `HighLossSampler` for that. Speeds are measured in the second period, so two runs may differ, and are saved in
    checkpoints. The first three periods then have at most 10 updates. The other arguments are those of `LocalSGD`,
    except ``weights``.

    Args:
        period: The number of local updates per period on the fastest rank.
        periods: The number of local updates per period for each rank, with ``period`` as the largest. It replaces the
            measurement and makes runs reproducible.

    Raises:
        ValueError: An argument is invalid.
    """

    periods: Sequence[int] | None = None

    def __post_init__(self) -> None:
        if self.weights is not None:
            raise ValueError("BiasedLocalSGD uses an unweighted mean: leave weights out, or use LocalSGD with it.")
        if callable(self.period):
            raise ValueError("BiasedLocalSGD needs a whole number as period: use LocalSGD for a schedule.")
        if self.periods is not None:
            check_each("periods", self.periods, check_whole)
            if not self.periods or max(self.periods) != self.period:
                raise ValueError(f"the largest of periods={list(self.periods)!r} must be period={self.period}.")
        super().__post_init__()

    def check(self, training: Training) -> None:
        super().check(training)
        if (given := self.periods) is not None and len(given) != training.num_ranks:
            raise ValueError(f"periods has {len(given)} numbers for {training.num_ranks} ranks: give one per rank.")

    def due(self, me: Trajectory) -> bool:
        """Return whether the upcoming update ends this rank's period, whose measured length is ``me.notes["own"]``."""
        if self.periods is not None:
            return me.updates >= self.periods[me.rank]
        assert isinstance(self.period, int)
        first, own = min(self.period, _MAX_INITIAL_UPDATES), me.notes.get("own", self.period)
        # Time only the period's second half: in the first, later waves may still be waiting for slower ranks.
        if me.period == _MEASURED_PERIOD and me.updates == first // 2 + 1:
            me.clock = time.perf_counter()
        # The measurement applies two periods later, when every wave of this rank has ended the period in between.
        return me.updates >= (first if me.period <= _MEASURED_PERIOD + 1 else own)

    def tell(self, me: Trajectory, period: int) -> Sequence[float]:
        """In the measured period, return one number per rank to sum: this rank's seconds, and zeros for the others."""
        if self.periods is not None or period != _MEASURED_PERIOD:
            return ()
        return [time.perf_counter() - me.clock if rank == me.rank else 0.0 for rank in range(me.size)]

    def learn(self, me: Trajectory, told: list[float]) -> None:
        """Set the length of this rank's periods from ``told``, the measured seconds of every rank."""
        assert isinstance(self.period, int)
        fastest, own = min((seconds for seconds in told if seconds > 0), default=1.0), told[me.rank]
        # A rank that was absent from the measured period makes as many updates as the fastest.
        me.notes["own"] = max(1, int(self.period * fastest / own)) if own > 0 else self.period
