"""Finding out whether the plain loop would fit a batch into a budget, and planning one that leaves room to spare.

For example, the plain loop takes 300 MB for a batch. With room for 1 GB, the batch runs as without a budget. With 400
MB it need not be split, but the way in which it runs is measured. With 200 MB it needs microbatches or recomputation.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch

from wavelet.batch.rows import Rows
from wavelet.budget.costs import chain_of
from wavelet.budget.footprint import Footprint
from wavelet.budget.interlock import Interlock
from wavelet.devices import bytes_of
from wavelet.engine.runner.budget.cutting import fitting_for
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.budget.gating import GatedBatch, Gating
from wavelet.engine.runner.budget.meter import Meter, may_be_due_to_samples
from wavelet.engine.runner.budget.record import PlanRecord
from wavelet.engine.runner.budget.room import BatchMemory
from wavelet.engine.runner.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.microbatches.split import Split

FITS = "the whole batch fits in the budget"
AMPLE = 2
"""No optimization makes a batch take more than this multiple of the plain loop's memory, whatever the data are.

A replay holds the activations of all tokens beside those of the real ones.
"""
_WORKSPACE = 8 * 2**20
"""The bytes allowed for each thread's buffers in the kernels, which do not shrink with the batch."""


class PlainBatch(NamedTuple):
    """A batch that fits whole, its measurements, and the bytes that suffice for it with any optimization."""

    split: Split
    fitting: Fitting
    ample_bytes: int


class PlainLoopMemory:
    """Finds out whether batches fit in the plain loop, by measuring as few of their samples as possible."""

    def __init__(self, meter: Meter, waves: int) -> None:
        self._meter = meter
        self._waves = waves
        # For each kind of batch, the number of elements from which a batch is assumed not to fit.
        self._too_large: dict[str, float] = {}

    def within(self, context: BatchContext, footprint: Callable[[int], Footprint], room: float) -> PlainBatch | None:
        """Return a `PlainBatch` if the whole batch is known to fit into ``room`` bytes, which must be finite.

        ``footprint(n)`` returns the measurements so far with n recomputed blocks. New measurements are added there.
        """
        if not 0 < room < math.inf or context.elements >= self._too_large.get(context.kind, math.inf):
            return None
        if not isinstance(context.rows, Rows) or context.model.is_compiled():  # no subset could be measured
            return None
        whole = Split.whole(context.batch, FITS)
        fitting, (samples,) = fitting_for(context, whole, self._meter, footprint, room, self._waves, None)
        if not footprint(0).measured and (saved := self._saved_bytes(fitting, samples)) > room:
            self._too_large[context.kind] = context.elements * room / saved
            return None
        peak = fitting.peak(samples, 0, room / AMPLE)
        if peak > room:
            peak = fitting.peak(samples, 0, room)
        if peak > room:
            self._too_large[context.kind] = context.elements
            return None
        # Lazy outputs that outlive an update keep the weights from before it.
        old_weights = sum(bytes_of(weight) for weight in context.model.parameters if weight.requires_grad)
        return PlainBatch(whole, fitting, AMPLE * int(peak) + old_weights + _WORKSPACE * torch.get_num_threads())

    def state_dict(self) -> dict[str, float]:
        """Return the number of elements from which each kind of batch is too large."""
        return dict(self._too_large)

    def load_state_dict(self, state: dict[str, float]) -> None:
        """Restore the result of `state_dict`."""
        self._too_large = dict(state)

    def _saved_bytes(self, fitting: Fitting, samples: list[int]) -> float:
        """Estimate the bytes of all samples' activations from a few, or return 0 if the loss raises on so few."""
        few = samples[: fitting.min_rows]
        try:
            return self._meter.activation_bytes(fitting.select(few), ()) * len(samples) / max(1, len(few))
        except Exception as error:
            if not may_be_due_to_samples(error):
                raise
            return 0


class AmpleBatches:
    """Plans the batches that have so much memory to spare that they run as they would without a budget.

    Args:
        gating: Stops a forward that takes a path through the model that was not measured.
    """

    def __init__(self, gating: Gating, record: PlanRecord, waves: int) -> None:
        self._gating = gating
        self._record = record
        self._waves = waves

    def gated(self, choice: BatchChoice, plain: PlainBatch, memory: BatchMemory, *, may_stop: bool) -> BatchChoice:
        """Record a batch's plan. Its forwards never wait, but if they ``may_stop``, must take a measured path."""
        count = len(choice.split.microbatches)
        profile = self._record.profile_of(plain.split, plain.fitting, 0, memory)
        no_gates = Interlock(((0,) * (self._waves - 1),) * profile.num_blocks)
        chains = [chain_of(profile, self._waves)] * count
        watch = partial(
            self._gating.watch, GatedBatch(choice.split, plain.fitting, 0, chains, [no_gates] * count, may_stop)
        )
        self._record.note(profile, no_gates, memory, max(plain.ample_bytes, profile.peak), count, is_timed=False)
        return choice._replace(watch=watch)
