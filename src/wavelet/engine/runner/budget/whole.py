"""Finds the memory of a batch whose loss must see all samples at once, as a contrastive loss must.

Modules of the model, such as an encoder, may still run such a batch in microbatches, which ``is_inside`` turns on.

The loss's memory may grow with the square of the samples, and weights that FSDP gathers do not grow at all. So a batch
is measured at its own size, unless fewer samples show that it is far below or above the budget. That is cheap, since
during a measurement those modules return outputs of the right size without computing all of their microbatches.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import nn

from wavelet.batch.rows import Rows
from wavelet.batch.shapes import fits, shapes_in
from wavelet.budget.footprint import Footprint, peak_of, single_block
from wavelet.budget.recorders import BlockBytes
from wavelet.budget.sizing import Search
from wavelet.engine.runner.budget.meter import MeasuredStep, Meter, may_be_due_to_samples
from wavelet.engine.runner.inside.history import ModuleHistory
from wavelet.engine.runner.inside.modules import InsideModules
from wavelet.tape.switches import Switches

_FIRST_SIZE = 2
"""The number of samples in the first measurement. Fewer would not run as microbatches inside the model."""
_SECOND_SIZE = 4
"""The number of samples in the second measurement. It stays small, since one measurement cannot be extrapolated."""
_FAR_ABOVE = 2
"""If a batch's bound exceeds the room by this factor, its memory is first estimated from fewer samples."""
_EXCESS = 1.1
"""A batch whose estimate exceeds the room by at most this factor is still measured."""
_NEGLIGIBLE = 0.25
"""The part of the room up to which a loose bound is good enough."""

_AT_PADDING = 0, 100
"""Two values that a loss which reads the padding tells apart, whether it sums it, compares it or takes a maximum."""


@dataclass
class WholeBatch:
    """Bounds the memory of one whole batch, for each choice of recomputed blocks and of modules run as microbatches.

    Args:
        footprints, key: All measurements so far, and the prefix of this batch's keys among them.
        rows, switches: The batch, and the options of the tape.
        make_inside: A function that builds an `InsideModules`, given the bytes available for its microbatches.
        room: The bytes available for activations.
    """

    meter: Meter
    footprints: dict[str, Footprint]
    key: str
    history: ModuleHistory
    rows: Rows
    switches: Switches | None
    make_inside: Callable[[float], InsideModules]
    room: int

    def bound(self, recomputed: Sequence[nn.Module], *, is_inside: bool) -> BlockBytes:
        """Return the batch's memory as one block, whose ``saved`` is the most held while a module runs microbatches.

        A peak above the room may be an estimate.
        """
        shapes = shapes_in(self.rows.batch)
        footprint = self._footprint(recomputed, is_inside=is_inside)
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
            estimate = self._estimate(recomputed, is_inside=is_inside)
            if estimate > _EXCESS * self.room:
                return single_block(estimate)
        block_bytes = self._measure(self.rows.batch, recomputed, is_inside=is_inside)
        # The footprint is asked for again, since the measurement may have changed which modules run as microbatches.
        self._footprint(recomputed, is_inside=is_inside).measured.append((shapes, block_bytes))
        return block_bytes

    def find_reads_of_padding(self) -> None:
        """Stop all trimming if the loss depends on what the modules return at the padding, even without a gradient."""
        if not self.history.has_unchecked_padding:
            return
        imitation = replace(self.make_inside(self.room), stand_in=lambda: None, may_stop=True)
        first, second = (
            self.meter.imitated_loss(self.rows.batch, replace(imitation, at_padding=value)) for value in _AT_PADDING
        )
        is_unread = first is not None and second is not None and first.allclose(second, equal_nan=True)
        self.history.note_padding(is_read=not is_unread)

    def _footprint(self, recomputed: Sequence[nn.Module], *, is_inside: bool) -> Footprint:
        modules = self.history.checksum() if is_inside else False
        return self.footprints.setdefault(f"{self.key}/{len(recomputed)}/{modules}", Footprint())

    def _estimate(self, recomputed: Sequence[nn.Module], *, is_inside: bool) -> int:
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
                block_bytes = self._measure(self.rows.select(list(range(size))), recomputed, is_inside=is_inside)
                search.note(size, peak_of(block_bytes))
            except Exception as error:  # a loss that needs whole batches may refuse this size
                if not may_be_due_to_samples(error):
                    raise
        return int(search.extrapolated(total))

    def _measure(self, batch: Any, recomputed: Sequence[nn.Module], *, is_inside: bool) -> BlockBytes:
        """Measure a batch. Repeat any measurement during which a check ran or a module was refused."""
        while True:
            inside = self.make_inside(self.room) if is_inside else None
            block_bytes = self.meter.measure_whole(MeasuredStep(batch, recomputed, False, self.switches), inside)
            if block_bytes is not None:
                return block_bytes
