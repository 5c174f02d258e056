"""A microbatch, and what its forward returned."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor


class Microbatch(NamedTuple):
    """Some samples of a batch.

    Args:
        batch: The samples, in the form that the loss function receives.
        rows: The indexes of the samples in the whole batch.
        counts: The counts that the loss may be a mean over, such as labels, by weighting. They precede trimming.
        cuts: The numbers of columns that trimming removed on the left and on the right, for each padded side.
    """

    batch: Any
    rows: list[int]
    counts: Mapping[str, float]
    cuts: tuple[tuple[int, int], ...] = ()


class Result(NamedTuple):
    """What the loss function returned for a microbatch.

    Args:
        loss: The detached, unweighted loss.
        reported: The ``"weight"`` that the loss function returned, or else its cross-entropy's number of targets, or
            None.
        outputs: The loss function's other outputs, detached.
    """

    microbatch: Microbatch
    loss: Tensor
    reported: float | None
    outputs: Mapping[str, Any]
