"""Measuring the memory of a microbatch in a rehearsal of its forward and backward.

A measurement runs the real operators, with dropout, but without the other ranks: collectives are simulated on this
rank, DDP is bypassed, and gradient hooks are off. Each trained parameter has a gradient of zeros beforehand, so that
only activations and temporaries are measured.
"""

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from wavelet._utils._torch.autograd import ActivationDropped
from wavelet._utils._torch.compiler import eager
from wavelet._utils._torch.wrappers import abandon_forward
from wavelet._utils.phases import Phase
from wavelet._utils.waiting import Turns
from wavelet.batch.padding import with_padding
from wavelet.batch.shapes import shapes_in
from wavelet.budget.blocks import CallRecorder, find_blocks, order_blocks
from wavelet.budget.edges import BlockEdges
from wavelet.budget.footprint import Footprint, elements, single_block
from wavelet.budget.heap import record_heap
from wavelet.budget.recorders import NODE_BYTES, BlockBytes, BytesRecorder, SecondsRecorder
from wavelet.devices import Device, bytes_of, move, tensors_in
from wavelet.devices.available_memory import is_allocation_failure
from wavelet.devices.shards import local
from wavelet.engine.common.options import Options
from wavelet.engine.runner.budget.recompute import recomputing
from wavelet.engine.runner.caches import CacheIsRead
from wavelet.engine.runner.fast_path import FastPath
from wavelet.engine.runner.inside.modules import InsideModules, PlanAgain
from wavelet.engine.runner.loss import run_loss
from wavelet.engine.runner.model import Model
from wavelet.microbatches.independence import project_rows, tolerance_of
from wavelet.microbatches.noise import RepeatableNoise
from wavelet.microbatches.rehearsal import CallsOtherDdp, DroppedActivations, Rehearsal, RehearsalClock
from wavelet.microbatches.write_log import Written
from wavelet.model.graph import Graph
from wavelet.tape.savings import Savings
from wavelet.tape.switches import Switches
from wavelet.waves.backward import Accumulation, Backward
from wavelet.waves.executor import use_threads, without_autocast
from wavelet.waves.progress_events import Watcher

_RETIMING_FACTOR = 3
"""A microbatch this many times larger is timed again, since a small microbatch's time is mostly overhead."""
_IN_MODULE = "module"
"""The label of the memory readings (heap marks) that are taken where a module would run its microbatches."""


class MeasuredStep(NamedTuple):
    """The settings of a measured forward and backward, which match those of the real run.

    ``direct`` says whether weight gradients go directly into ``.grad``.
    """

    batch: Any
    recomputed: Sequence[nn.Module]
    direct: bool
    switches: Switches | None


class LossAndGradient(NamedTuple):
    """A loss and a linear sketch of its gradient, in float64, and the relative difference that is due to rounding."""

    loss: torch.Tensor
    gradient: torch.Tensor
    tolerance: float

    @property
    def is_finite(self) -> bool:
        """Whether nothing has overflowed."""
        return bool(self.loss.isfinite().all() and self.gradient.isfinite().all())

    @property
    def is_telling(self) -> bool:
        """Whether agreeing with this outcome shows anything."""
        return self.is_finite and bool(self.gradient.any())


class Meter:
    """Measures the memory and time of microbatches. Gradients are not counted, since they are resting memory.

    Attributes:
        keeps_caches: Whether recomputed blocks keep what they add to key-value caches, since something reads it.
        communicates: Whether a measured forward or backward has called a collective.
        writes: Whether the loss has written to a tensor that no snapshot of the model restores, such as a weight.
        written_weights: The names of the model's parameters among those tensors.
    """

    def __init__(
        self, model: Model, device: Device, options: Options, fast_path: FastPath, clock: RehearsalClock
    ) -> None:
        assert options.memory_limit is not None
        self._model = model
        self._device = device
        self._options = options
        self._fast_path = fast_path
        self._clock = clock
        self._blocks = options.memory_limit.blocks
        self._has_failed = False
        self.keeps_caches = False
        self.communicates = False
        self.writes = False
        self.written_weights: set[str] = set()
        self._written = Written()

    def recomputing(self, blocks: Sequence[nn.Module]) -> AbstractContextManager[None]:
        """Surround a forward in which these blocks are recomputed, except those whose weights the loss writes to.

        A second forward would find other weights than the first, and might write to them again.
        """
        if self.written_weights:
            named = self._model.module.named_parameters()
            written = {id(weight) for name, weight in named if name in self.written_weights}
            blocks = [block for block in blocks if written.isdisjoint(map(id, block.parameters()))]
        return recomputing(blocks, keeps_caches=self.keeps_caches)

    def activation_bytes(self, batch: Any, recomputed: Sequence[nn.Module]) -> int:
        """Return the bytes that a forward would save for its backward, without saving them."""
        dropped = DroppedActivations(self._model.module)
        # A loss that calls autograd itself raises when it needs a dropped activation. Count up to there.
        with self._rehearsal(None), eager(), suppress(ActivationDropped), dropped, self.recomputing(recomputed):
            run_loss(self._model, self._options, move(batch, None, copy=True))
        return dropped.bytes

    def measure(self, footprint: Footprint, step: MeasuredStep, threads: int) -> None:
        """Measure a microbatch with the real run's number of intra-op threads, and add the result to ``footprint``."""
        self._find_hidden_writes(step, None)
        _padded_if_possible(step, partial(self._measure_blocks, footprint, threads=threads))

    def measure_whole(self, step: MeasuredStep, inside: InsideModules | None) -> BlockBytes | None:
        """Measure the memory of a batch that the loss function gets unsplit.

        Args:
            inside: Runs some modules as microbatches, or None. Those microbatches are left out of the
                measurement, which covers only the memory around them.

        Returns:
            The memory as a single block, with two numbers: the peak bytes, and as ``saved`` the most bytes that are
            held where a module would run its microbatches. The result is None if the batch must be measured again,
            because ``inside`` has asked for a new plan, or has run a check whose memory is part of the measurement.
        """
        self._find_hidden_writes(step, inside)
        return _padded_if_possible(step, partial(self._measure_whole, inside=inside))

    def imitated_loss(self, batch: Any, inside: InsideModules) -> torch.Tensor | None:
        """Return the loss of a batch whose modules return placeholders, or None if it needs another plan."""
        with self._rehearsal(None), suppress(PlanAgain, ActivationDropped), DroppedActivations(self._model.module):
            with inside.forward():
                return run_loss(self._model, self._options, move(batch, None, copy=True))[0].detach()
        return None

    def outcome(self, batch: Any, inside: InsideModules | None) -> LossAndGradient:
        """Rehearse a batch's forward and backward with torch's own operators, and without randomness."""
        with self._rehearsal(None) as rehearsal, eager():
            with RepeatableNoise() as noise:
                with inside.forward() if inside else nullcontext():
                    loss, *_ = run_loss(self._model, self._options, move(batch, None, copy=True))
                if loss.requires_grad:
                    self._backward(loss, rehearsal, Watcher(), direct=False)
            gradient = torch.cat([_sketch(weight) for weight in self._model.parameters if weight.requires_grad])
        return LossAndGradient(loss.detach().cpu().double().reshape(1), gradient, tolerance_of(noise, self._device))

    def _find_hidden_writes(self, step: MeasuredStep, inside: InsideModules | None) -> None:
        """Watch a forward for writes, if the measurement that follows cannot be watched."""
        if not self._model.against_function_modes():
            return
        with suppress(Exception):  # the measurement meets the same error
            if inside is None:
                self.activation_bytes(step.batch, ())
            else:
                self.imitated_loss(step.batch, replace(inside, stand_in=lambda: None, may_stop=True))

    def _measure_whole(self, step: MeasuredStep, inside: InsideModules | None) -> BlockBytes | None:
        heap = record_heap(self._model.device)
        # This copy of ``inside`` takes a memory reading in place of each module's microbatches, and stops at a failure.
        imitation = inside and replace(inside, stand_in=partial(heap.mark, _IN_MODULE), may_stop=True)
        with self._rehearsal(step.switches, is_measured=True) as rehearsal:
            batch = move(step.batch, None, copy=True)
            with suppress(PlanAgain), heap:
                with self.recomputing(step.recomputed), imitation.forward() if imitation else nullcontext():
                    loss, *_ = run_loss(self._model, self._options, batch)
                outside_heap = NODE_BYTES * len(Graph(loss).nodes) + _bytes_in(batch)
                self._backward(loss, rehearsal, Watcher(), direct=step.direct)
        self._device.give_back()
        if imitation is not None and imitation.has_learned:
            return None
        peak = max(mark.peak for mark in heap.marks)
        held = max((mark.held for mark in heap.marks if mark.name == _IN_MODULE), default=0)
        return single_block(peak + outside_heap, held + outside_heap)

    def _measure_blocks(self, footprint: Footprint, step: MeasuredStep, threads: int) -> None:
        """Find the blocks if they are not known, and measure the bytes and, if need be, the seconds of each."""
        module = self._model.module
        shapes = shapes_in(step.batch)
        # Hooks cannot follow the module calls of a model that is compiled or recomputes blocks.
        is_one_block = bool(step.recomputed) or self._model.is_compiled()
        if not footprint.blocks:
            footprint.divide((None,) if is_one_block else self._find_blocks(footprint, step))
        num_blocks = len(footprint.blocks)

        recorder = BytesRecorder(module, num_blocks, self._device, _bytes_in(step.batch), gradients_stay=False)
        # Record without gradient hooks. With a hook, autograd would compute each weight's gradient in a temporary
        # tensor, which the real backward does not allocate.
        calls = self._run(footprint, step, recorder, recorder.recording(hooked=False), counts_calls=not is_one_block)
        if footprint.timed is None or elements(shapes) > _RETIMING_FACTOR * footprint.timed[0]:
            clock = SecondsRecorder(num_blocks, self._device)
            self._run(footprint, step, clock, _timing(clock, threads))
            footprint.note_seconds(elements(shapes), clock.result())
        footprint.add(shapes, recorder.result(), calls)
        self._device.give_back()  # the profiler's records would stay resident

    def _find_blocks(self, footprint: Footprint, step: MeasuredStep) -> tuple[str | None, ...]:
        calls = CallRecorder(self._model.module, self._model.device)
        self._run(footprint, step, calls, calls.recording())
        if self._blocks:
            return None, *order_blocks(calls.tree(), self._blocks)
        return tuple(block.module for block in find_blocks(calls.tree()))

    def _run(
        self, footprint: Footprint, step: MeasuredStep, watcher: Watcher, recording: Any, *, counts_calls: bool = False
    ) -> dict[str, int]:
        """Run a step inside ``recording``. If it ``counts_calls``, return how often each module was called."""
        module = self._model.module
        switches = step.switches if footprint.blocks else None  # the blocks are found in the model as it is written
        with self._rehearsal(switches, is_measured=True) as rehearsal:
            batch = move(step.batch, None, copy=True)
            rehearsal.enter_context(recording)
            edges = BlockEdges(module, footprint.blocks or (None,), () if counts_calls else None)
            rehearsal.callback(edges.remove)
            with self.recomputing(step.recomputed), edges.forward(watcher):
                loss, *_ = run_loss(self._model, self._options, batch)
            self._backward(loss, rehearsal, watcher, direct=step.direct)
            watcher.backward_done()
            watcher.update_done()
        return edges.calls if counts_calls else {}

    def _backward(self, loss: torch.Tensor, rehearsal: Rehearsal, watcher: Watcher, *, direct: bool) -> None:
        graph = Graph(loss)
        rehearsal.shield(graph.leaves.values())  # the loss may train tensors outside the model
        accumulation = Accumulation(Turns(self._options.timeout))
        rehearsal.callback(accumulation.release)
        on_complete = watcher.count if isinstance(watcher, BytesRecorder) else None
        with without_autocast(self._model.device):
            Backward(loss, graph, accumulation, ordered=False, direct=direct, on_complete=on_complete).run()

    @contextmanager
    def _rehearsal(self, switches: Switches | None, *, is_measured: bool = False) -> Iterator[Rehearsal]:
        if self._has_failed:  # a forward that has raised may have left its activations in a reference cycle
            gc.collect()
        self._has_failed = True
        watches = not (is_measured and self._model.against_function_modes())
        with (
            self._clock.timing(Phase.MEASURING),
            Rehearsal(self._model.module, self._device, watches=watches) as rehearsal,
            self._fast_path.scope(switches, Savings()),
        ):
            rehearsal.writes.expect(self._written)
            rehearsal.callback(self._note_writes, rehearsal.writes.written)
            if self._model.is_sharded:
                rehearsal.callback(abandon_forward, self._model.module)
            rehearsal.shield(self._model.parameters)
            for parameter in self._model.parameters if is_measured else ():
                parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
            yield rehearsal
        self._has_failed = False
        self.communicates |= rehearsal.has_communicated

    def _note_writes(self, written: Written) -> None:
        if written:
            self.writes = True
            self._written.update(written)
            self.written_weights |= {name for name, each in self._model.module.named_parameters() if each in written}


def may_be_due_to_samples(error: Exception) -> bool:
    """Whether a measurement that has raised may succeed with other samples, as a loss that needs pairs does."""
    return not isinstance(error, (CacheIsRead, CallsOtherDdp)) and not is_allocation_failure(error)


def _sketch(weight: torch.Tensor) -> torch.Tensor:
    """Return one number for each row of this rank's part of a weight's gradient."""
    if weight.grad is None:
        return torch.zeros(local(weight).shape[:1].numel(), device="cpu", dtype=torch.float64)
    return project_rows(local(weight.grad).to_dense()).cpu().double()


def _bytes_in(batch: Any) -> int:
    return sum(map(bytes_of, tensors_in(batch)))


def _padded_if_possible[Result](step: MeasuredStep, measure: Callable[[MeasuredStep], Result]) -> Result:
    """Measure a step with some padding in its batch, or without if the model rejects that.

    Without padding, attention skips its mask and takes less memory, so the result would not bound padded batches.
    """
    padded = with_padding(step.batch)
    try:
        return measure(step._replace(batch=padded))
    except Exception as error:
        if padded is step.batch or not may_be_due_to_samples(error):
            raise
    return measure(step)


@contextmanager
def _timing(clock: SecondsRecorder, threads: int) -> Iterator[None]:
    before = torch.get_num_threads()
    use_threads(threads)
    clock.restart()
    try:
        yield
    finally:
        use_threads(before)
