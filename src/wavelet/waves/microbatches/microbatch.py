"""A microbatch, and what its forward returned."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor

from wavelet.waves.microbatches.terms import Terms


class Microbatch(NamedTuple):
    """Some samples of a batch.

    Args:
        batch: what the loss function is given.
        rows: the indexes of the samples in the whole batch.
        counts: the things that the loss may be a mean over, counted before trimming.
        cuts: for each padded side, the number of columns removed on the left and on the right.
    """

    batch: Any
    rows: list[int]
    counts: Mapping[str, float]
    cuts: tuple[tuple[int, int], ...] = ()


class Result(NamedTuple):
    """What the loss function returned for a microbatch.

    Args:
        microbatch: what it was given.
        loss: detached, and not weighted.
        reported: the ``"weight"`` that it returned, or else the number of targets of its cross-entropy, or None.
        outputs: its other outputs, detached.
        terms: of the loss, if the split is verified.
    """

    microbatch: Microbatch
    loss: Tensor
    reported: float | None
    outputs: Mapping[str, Any]
    terms: Terms | None = None
