"""The memory of a batch whose loss stays whole, with or without microbatches inside the model.

The loss's part may grow with the square of the samples, and gathered weights do not grow at all. So it is not bounded
from fewer samples, but measured at the batch's own size. That is cheap, since the modules only imitate their outputs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from wavelet.engine.synchronous.budget.meter import Meter
from wavelet.engine.synchronous.inside.modules import InsideModules
from wavelet.waves.batch.rows import Rows
from wavelet.waves.faults import is_due_to_the_loss
from wavelet.waves.memory.footprint import Footprint, peak_of, single_block
from wavelet.waves.memory.profile import fits, shapes_in
from wavelet.waves.memory.recorders import BlockBytes
from wavelet.waves.memory.sizing import Search
from wavelet.waves.skipping.fast_path import FastPath

_FIRST_SIZE = 2
"""The samples of the first measurement. Fewer would not run as microbatches inside the model."""
_SECOND_SIZE = 4
"""Those of the second. One measurement gives no line that would show a full step to fit."""
_FAR_ABOVE = 2
"""A bound above so many times the room is too large to be measured without an estimate from fewer samples."""
_EXCESS = 1.1
"""An estimate that is only this little above the room is still measured."""
_NEGLIGIBLE = 0.25
"""The part of the room up to which a loose bound is good enough."""


@dataclass
class WholeBatch:
    """Bounds one way of running a batch.

    Args:
        meter: makes the measurements.
        footprint: returns what is known for this way, which changes with the modules that run as microbatches.
        rows: the batch.
        recomputed: the blocks that are.
        fast: the batch's fast path.
        inside: makes an attempt with microbatches inside the model; None to run it as it is written.
        room: the bytes for activations.
    """

    meter: Meter
    footprint: Callable[[], Footprint]
    rows: Rows
    recomputed: Sequence[nn.Module]
    fast: FastPath | None
    inside: Callable[[], InsideModules] | None
    room: float

    def bound(self) -> BlockBytes:
        """Return the peak, and as ``saved`` the most that is held while a module runs its microbatches.

        A peak above the room may be an estimate.
        """
        shapes = shapes_in(self.rows.batch)
        footprint = self.footprint()
        bound = footprint.bound(shapes)
        peak = math.inf if bound is None else peak_of(bound)
        # A bound that was scaled up may be too low here, since the loss's part may grow with the square of the samples.
        is_covered = fits(shapes, (measured_shapes for measured_shapes, _ in footprint.measured))
        is_reliable = is_covered or peak <= _NEGLIGIBLE * self.room
        if bound is not None:
            if is_reliable and peak <= self.room:
                return bound
            if footprint.knows(shapes, exactly=True):
                return bound
        if self.room < peak / _FAR_ABOVE:
            estimate = self._estimate()
            if estimate > _EXCESS * self.room:
                return single_block(estimate)
        block_bytes = self._measure(self.rows.batch)
        # The footprint is asked for again, since the measurement may have changed which modules run as microbatches.
        self.footprint().measured.append((shapes, block_bytes))
        return block_bytes

    def _estimate(self) -> int:
        """Extrapolate from ever more samples, until the next size would not fit or is above half the batch."""
        total = self.rows.size
        search = Search(_FIRST_SIZE, total)
        for size in search.sizes():
            is_near_batch = size == total or size > max(_SECOND_SIZE, total / 2)
            if is_near_batch or search.extrapolated(size) > self.room:
                break
            if size == _FIRST_SIZE:
                search.limit_next(_SECOND_SIZE)
            try:
                search.note(size, peak_of(self._measure(self.rows.select(list(range(size))))))
            except Exception as error:  # a loss that needs whole batches may refuse this size
                if not is_due_to_the_loss(error):
                    raise
        return int(search.extrapolated(total))

    def _measure(self, batch: Any) -> BlockBytes:
        """Measure a batch, and repeat that until no check has run in it, whose memory would count."""
        while True:
            inside = None if self.inside is None else self.inside()
            block_bytes = self.meter.measure_whole(batch, self.recomputed, self.fast, inside)
            if block_bytes is not None:
                return block_bytes
