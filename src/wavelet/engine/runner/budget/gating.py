"""Makes each forward wait for memory as planned, and stops one that calls modules in a way that was not measured.

A forward has a gate before each block of the model. It passes once the backwards before it have freed enough, which an
`Interlock` says for each gate. For example, with room for one and a half microbatches, the second forward runs its
first half at once, and then each further block when the first backward has left one.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from wavelet._utils.waiting import Turns
from wavelet.budget.edges import BlockEdges
from wavelet.budget.gates import NewPath, Passage
from wavelet.budget.interlock import Chain, Interlock
from wavelet.devices import Device
from wavelet.devices.device import RandomState
from wavelet.engine.runner.budget.fitting import Fitting
from wavelet.engine.runner.model import Model
from wavelet.microbatches.split import Split
from wavelet.waves.progress_events import Event, Watcher, timed

_MEASURED_SHARE = 0.5
"""The share of the room that a measurement's activations may take, which leaves the rest for its temporaries."""


@dataclass
class GatedBatch:
    """The memory plan of one batch.

    Args:
        split, fitting: The batch's microbatches, and the measurements of their memory.
        recomputed: The number of recomputed blocks.
        chains, interlocks: Each microbatch's memory at each block, and what its gates wait for.
        may_stop: Whether a forward may be stopped, to measure a new path through the model.
        passages: The progress through the gates of each forward so far, the latest first.
    """

    split: Split
    fitting: Fitting
    recomputed: int
    chains: list[Chain]
    interlocks: list[Interlock]
    may_stop: bool
    passages: list[Passage] = field(default_factory=list)


class Gating:
    """Puts gates between the model's blocks during a forward."""

    def __init__(self, model: Model, device: Device, waves: int) -> None:
        self._model = model
        self._device = device
        self._waves = waves
        self._log: list[Event] | None = None
        self._num_passages = 0
        self._measure_path: Callable[[], None] | None = None

    def start_log(self) -> list[Event]:
        """Start logging the waves' events, and return the list to which they are appended."""
        self._log = []
        return self._log

    def end_log(self) -> None:
        """Stop logging, and convert the events' timestamps to seconds."""
        if self._log is not None:
            self._log[:] = timed(self._log, self._device)
            self._log = None

    def measure_new_path(self) -> None:
        """Measure the microbatch whose forward was stopped for its path through the model."""
        measure, self._measure_path = self._measure_path, None
        assert measure is not None
        measure()

    @contextmanager
    def watch(self, batch: GatedBatch, index: int, turns: Turns) -> Iterator[Watcher]:
        """Surround a forward, which waits before each block until the backwards before it have freed enough.

        ``index`` is the number of the microbatch, and ``turns`` lets the threads wait for each other. The yielded
        watcher must be told when this microbatch's backward is done, since later forwards wait for that.
        """
        random_state = RandomState(self._device)
        passage = self._next_passage(batch, index, turns)
        edges = self._edges(batch, index)
        fitting = batch.fitting
        try:
            with fitting.meter.recomputing(fitting.blocks[: batch.recomputed]), edges.forward(passage):
                yield passage
        except NewPath:
            self._measure_path = partial(self._measure, batch, index, random_state, edges)
            raise
        finally:
            edges.remove()

    def _next_passage(self, batch: GatedBatch, index: int, turns: Turns) -> Passage:
        if index:
            self._num_passages += 1
        else:  # round up to a multiple of the waves, so that a log shows each batch's first microbatch as the tick
            self._num_passages += self._waves - self._num_passages % self._waves
        ahead = batch.passages[: self._waves - 1]
        interlock, chain = batch.interlocks[index], batch.chains[index]
        passage = Passage(self._num_passages, 0, interlock, ahead, turns, self._device, self._log, chain)
        batch.passages.insert(0, passage)
        return passage

    def _edges(self, batch: GatedBatch, index: int) -> BlockEdges:
        """Hook the blocks at which this forward or a later one waits. While logging, hook all blocks."""
        footprint = batch.fitting.footprint(batch.recomputed)
        interlock, *later = batch.interlocks[index : index + self._waves]
        needed: dict[str, Any] = {}
        if self._log is None:
            awaited = {position for other in later for entry in other.entries for position in entry}
            needed = {"blocks": interlock.gates(), "positions": awaited}
        paths = footprint.paths if batch.may_stop and any(footprint.paths) else None
        return BlockEdges(self._model.module, footprint.blocks, paths, **needed)

    def _measure(self, batch: GatedBatch, index: int, as_in_forward: RandomState, edges: BlockEdges) -> None:
        """Measure a microbatch with the random numbers of its real forward, which may have chosen its path."""
        footprint = batch.fitting.footprint(batch.recomputed)
        num_paths = len(footprint.paths)
        fitting, microbatch = batch.fitting, batch.split.microbatches[index]
        samples = microbatch.rows or list(range(fitting.num_samples))
        measured = microbatch.batch
        current = RandomState(self._device)
        as_in_forward.restore()
        try:
            # On the new path, the microbatch itself may be too large.
            saved = fitting.meter.activation_bytes(measured, fitting.blocks[: batch.recomputed])
            share = min(1.0, _MEASURED_SHARE * fitting.room / max(1, saved))
            if (count := max(fitting.min_rows, int(share * len(samples)))) < len(samples):
                measured = fitting.select(samples[:count])
            fitting.measure_anew(measured, batch.recomputed)
        finally:
            current.restore()
        # The measurement took another path, so allow this one, or it would stop the batch again.
        if len(footprint.paths) == num_paths:
            last = footprint.paths[-1]
            names = {*last, *edges.calls}
            footprint.paths.append({name: max(last.get(name, 0), edges.calls.get(name, 0)) for name in names})
