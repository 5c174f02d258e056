"""Splits batches as ``synchronous`` did in state versions 3 and 4, so that a resumed run continues unchanged."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any

import torch

from wavelet._utils._torch.modules import BatchNorm
from wavelet.batch.rows import Rows
from wavelet.batch.samples import shared_out
from wavelet.decisions.refusal import Code, Refusal
from wavelet.decisions.stored import LIST, Key, StoredRecord
from wavelet.engine.runner.choosing.choice import BatchChoice
from wavelet.engine.runner.context import BatchContext
from wavelet.engine.runner.features.microbatches import Microbatches
from wavelet.engine.runner.model import Model
from wavelet.model.buffers_and_attributes import ABSENT, write
from wavelet.optimizations.microbatches.split import Split
from wavelet.waves import schedules

_AS_RELEASED = Refusal(
    Code.NOT_WANTED, "the loaded state comes from an earlier release, and keeps its way of splitting"
)


@dataclass
class ReleasedSplit(StoredRecord):
    """Divides the last batch of an update among the waves that have had no batch, without a check.

    Args:
        count: The number of microbatches.
        by_targets: Whether microbatches are weighed by their cross-entropy's targets, as they were without
            accumulation.
        buffers: The indices of the buffers that advance once per batch, and so are reset before each microbatch.
        attributes: The plain attributes that are reset before each microbatch, as pairs of module index and name.
    """

    count: Annotated[int, Key("count")]
    by_targets: Annotated[bool, Key("by_targets")]
    buffers: Annotated[list[int], Key("buffers", LIST)]
    attributes: Annotated[list[Any], Key("attributes", LIST)]

    @classmethod
    def of(cls, state: dict[str, Any]) -> ReleasedSplit:
        """Read the way of splitting from an engine's state of version 3 or 4."""
        buffers_per_batch, attributes_per_sample = state.get("counts") or ((), ())
        attributes = {(index, name) for index, name, _ in state.get("attributes", ())}
        idle_waves = -state["accumulate"] % state["waves"]
        return cls(
            count=idle_waves + 1,
            by_targets=state["accumulate"] == 1,
            buffers=list(buffers_per_batch),
            attributes=sorted(attributes - set(map(tuple, attributes_per_sample))),
        )

    def choose(self, context: BatchContext) -> BatchChoice:
        """Return the microbatches for the last batch of an update, and the plain loop for any other batch."""
        rows = Rows.of(context.batch, None)  # those releases had no split=
        if not context.is_last or isinstance(rows, Refusal):
            return BatchChoice.plain(context.batch, _AS_RELEASED)
        has_batch_norm = any(isinstance(module, BatchNorm) for module in context.model.modules)
        count = min(self.count, rows.size // (2 if has_batch_norm else 1))
        if count < 2:
            return BatchChoice.plain(context.batch, _AS_RELEASED)
        split = Split.unchecked(rows, shared_out(rows.size, count), _AS_RELEASED.text, counts_targets=self.by_targets)
        schedule = schedules.serial(count, torch.get_num_threads())
        return BatchChoice(
            split, schedule, features=(Microbatches(split),), prepare=self._resetting_counters(context.model)
        )

    def _resetting_counters(self, model: Model) -> Callable[[], None]:
        """Return a function that resets the model's counters to their current values."""
        buffers = {
            index: buffer.clone()
            for index, buffer in enumerate(model.buffers.values())
            if index in self.buffers and buffer is not None
        }
        attributes = {(index, name): vars(model.modules[index]).get(name, ABSENT) for index, name in self.attributes}

        def reset() -> None:
            write(attributes, model.modules)
            for index, buffer in buffers.items():
                model.buffers.put(index, buffer.clone())

        return reset
