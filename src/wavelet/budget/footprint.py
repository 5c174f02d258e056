"""Upper bounds on the memory of a microbatch, from measurements of others.

1. The bounds hold if memory grows at most linearly with the first dimension of the batch's tensors, and at most
   quadratically with each other one, as it does under attention.
2. A dimension that shrinks is not assumed to save anything.
3. Each measurement gives a bound, and the lowest one counts.

For example, ids of shape (4, 100) were measured at 10 MB. That bounds (8, 100) by 20 MB, (4, 200) by 40 MB, and (2, 50)
by 10 MB.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field
from functools import lru_cache
from typing import Any

from torch import nn

from wavelet.batch.shapes import Shapes
from wavelet.budget.recorders import BlockBytes, BlockSeconds

_SIMILAR = 1.3
"""Shapes within this factor of measured ones are not measured again. Lowering it tightens bounds and costs time."""


@dataclass
class Footprint:
    """The memory measurements for one kind of batch, with a given number of recomputed blocks.

    Args:
        blocks: The name of the module whose call starts each block, with None for the first block. The tuple is empty
            before the first measurement.
        measured: The measured shapes, each with its bytes, or with None if the activations alone exceeded the budget.
        paths: The module call counts of each path through the model seen so far. The stored bytes are the first path's.
        surcharge: The factor by which the most expensive path exceeds the first.
        timed: The number of elements in one microbatch, and its times. They serve only predictions, never a decision.
    """

    blocks: tuple[str | None, ...] = ()
    measured: list[tuple[Shapes, BlockBytes | None]] = field(default_factory=list)
    paths: list[Mapping[str, int]] = field(default_factory=list)
    surcharge: float = 1.0
    timed: tuple[int, BlockSeconds] | None = None

    def bound(self, shapes: Shapes) -> BlockBytes | None:
        """Return the lowest bound for these shapes, or None if there is none."""
        nearest = self._nearest(shapes)
        if nearest is None:
            return None
        growth, block_bytes = nearest
        return _scaled(block_bytes, growth * self.surcharge)

    def peak(self, shapes: Shapes) -> float:
        """Return the peak bytes of the bound for these shapes, or infinity if there is no bound."""
        bound = self.bound(shapes)
        return math.inf if bound is None else peak_of(bound)

    def knows(self, shapes: Shapes, *, exactly: bool = False) -> bool:
        """Whether these shapes, or similar ones, were measured.

        With ``exactly``, similar shapes do not count.
        """
        if exactly:
            return any(shapes == measured_shapes for measured_shapes, _ in self.measured)
        return any(_is_similar(shapes, measured_shapes) for measured_shapes, _ in self.measured)

    def add(self, shapes: Shapes, block_bytes: BlockBytes, path: Mapping[str, int]) -> None:
        """Record a measurement, given the module calls that its forward has made."""
        nearest = self._nearest(shapes)
        is_other_path = bool(self.paths) and path != self.paths[0]
        if is_other_path and nearest is not None:
            # Any later microbatch may take this path. So its excess raises all bounds, and the bytes that are stored
            # stay those of the first path.
            growth, nearest_bytes = nearest
            usual = _scaled(nearest_bytes, growth)
            peaks = zip((*block_bytes.rising, *block_bytes.falling), (*usual.rising, *usual.falling), strict=True)
            ratios = [peak / max(1, usual_peak) for peak, usual_peak in peaks]
            self.surcharge = max(self.surcharge, *ratios)
            block_bytes = usual
        if path not in self.paths:
            self.paths.append(path)
        self.measured.append((shapes, block_bytes))

    def divide(self, blocks: tuple[str | None, ...]) -> None:
        """Set the modules that start the blocks, before the first measurement."""
        self.blocks = blocks

    def note_seconds(self, size: int, seconds: BlockSeconds) -> None:
        """Record the times of a microbatch of ``size`` elements."""
        self.timed = size, seconds

    def seconds(self, size: float) -> BlockSeconds:
        """Estimate the seconds of a microbatch of ``size`` elements."""
        assert self.timed is not None
        timed_size, timing = self.timed
        factor = size / timed_size
        forward = tuple(factor * seconds for seconds in timing.forward)
        backward = tuple(factor * seconds for seconds in timing.backward)
        return BlockSeconds(forward, backward, update=0.0)

    def gates(self, model: nn.Module) -> list[nn.Module]:
        """Return the modules that start the blocks."""
        return [model.get_submodule(name) for name in self.blocks if name is not None]

    def state_dict(self) -> dict[str, Any]:
        """Return the measurements as plain values."""
        measured = [
            (shapes, None if block_bytes is None else astuple(block_bytes)) for shapes, block_bytes in self.measured
        ]
        timed = None
        if self.timed is not None:
            size, timing = self.timed
            timed = size, astuple(timing)
        return {
            "blocks": self.blocks,
            "measured": measured,
            "paths": list(self.paths),
            "surcharge": self.surcharge,
            "timed": timed,
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> Footprint:
        """Restore what `state_dict` returned."""
        measured = [(shapes, None if values is None else BlockBytes(*values)) for shapes, values in state["measured"]]
        timed = None
        if state["timed"] is not None:
            size, seconds = state["timed"]
            timed = size, BlockSeconds(*seconds)
        return cls(state["blocks"], measured, state["paths"], state["surcharge"], timed)

    def _nearest(self, shapes: Shapes) -> tuple[float, BlockBytes] | None:
        """Return (growth factor, measured bytes) for the measurement that gives the lowest bound, or None."""
        candidates = []
        for measured_shapes, block_bytes in self.measured:
            if block_bytes is None:
                continue
            growth = _growth(shapes, measured_shapes)
            if growth < math.inf:
                candidates.append((growth, block_bytes))
        return min(candidates, key=lambda candidate: candidate[0] * peak_of(candidate[1]), default=None)


def single_block(peak: int, saved: int = 0) -> BlockBytes:
    """Return the bytes of a model that was measured as one block.

    ``peak`` is the most bytes that the forward or the backward holds, and ``saved`` is recorded as the bytes that the
    block's forward adds.
    """
    return BlockBytes(saved=(saved,), gradients=(0,), rising=(peak,), falling=(peak,), turn=0)


def peak_of(block_bytes: BlockBytes) -> int:
    """Return the peak memory of a microbatch."""
    return max(*block_bytes.rising, *block_bytes.falling, block_bytes.turn)


def elements(shapes: Shapes) -> int:
    """Return the number of elements in tensors of these shapes, and at least 1."""
    return max(1, sum(map(math.prod, shapes)))


def _is_similar(shapes: Shapes, measured: Shapes) -> bool:
    """Whether a measurement bounds these shapes closely. Its bound is loose if they are much larger or much smaller."""
    shrinkage = max(1, elements(measured) / elements(shapes))
    return _growth(shapes, measured) * shrinkage <= _SIMILAR


@lru_cache(maxsize=4096)  # planning one batch asks for the same few hundred pairs again and again
def _growth(shapes: Shapes, measured: Shapes) -> float:
    """Return how many times the measured memory these shapes may take; infinite if they cannot be compared."""
    if list(map(len, shapes)) != list(map(len, measured)):
        return math.inf
    return max(map(_growth_of_tensor, shapes, measured), default=1.0)


def _growth_of_tensor(shape: Sequence[int], measured: Sequence[int]) -> float:
    factors = []
    for axis, (length, measured_length) in enumerate(zip(shape, measured, strict=True)):
        ratio = max(1.0, length / max(1, measured_length))
        factors.append(ratio if axis == 0 else ratio**2)
    return math.prod(factors)


def _scaled(block_bytes: BlockBytes, factor: float) -> BlockBytes:
    """Scale the activations. The gradients of the weights do not depend on the microbatch."""

    def scale(sizes: tuple[int, ...]) -> tuple[int, ...]:
        return tuple(math.ceil(factor * size) for size in sizes)

    return BlockBytes(
        saved=scale(block_bytes.saved),
        gradients=block_bytes.gradients,
        rising=scale(block_bytes.rising),
        falling=scale(block_bytes.falling),
        turn=math.ceil(factor * block_bytes.turn),
    )
