"""The deprecated planning function of release ef82622."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence

from wavelet.exchange import partial_sync as successor
from wavelet.exchange.choice import check_whole


def partial_sync(
    backward_seconds: Sequence[float],
    communication_seconds: Sequence[float],
    period: int,
    *,
    fill: bool = True,
    after_seconds: float = 0.0,
) -> successor.PartialSyncPlan:
    """Divide layers among the iterations of a period. Deprecated: use `wavelet.exchange.partial_sync`.

    Args:
        backward_seconds: The duration of each layer's backward, beginning with the model's last layer.
        communication_seconds: The time to send each layer, in the same order.
        period: The number of iterations within which each layer is sent at least once.
        fill: Whether to use idle link time to send layers more than once per period.
        after_seconds: The duration of the computation after each backward, which also hides communication.

    Raises:
        ValueError: the lists are empty or differ in length, or a time or the period is invalid.
    """
    warnings.warn(
        "wavelet.planning.partial_sync is deprecated. It now calls wavelet.exchange.partial_sync.partial_sync, in "
        "whose plans a layer may be sent from the start of an iteration.",
        FutureWarning,
        stacklevel=2,
    )
    check_whole("period", period)
    check_times(backward_seconds, communication_seconds, after_seconds)
    return successor.partial_sync(sum(backward_seconds) + after_seconds, communication_seconds, period, fill=fill)


def check_times(backward_seconds: Sequence[float], communication_seconds: Sequence[float], *others: float) -> None:
    """Raise a ValueError unless each layer has both times, and all times are finite and not negative."""
    if not len(backward_seconds) == len(communication_seconds) > 0:
        raise ValueError("give backward_seconds and communication_seconds one entry for each layer.")
    if not all(0 <= seconds < math.inf for seconds in (*backward_seconds, *communication_seconds, *others)):
        raise ValueError("all seconds must be finite and not negative.")
