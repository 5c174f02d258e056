"""Measuring the memory of a microbatch by a forward and a backward that leave no trace.

A measurement runs the real operators, with dropout, but without the other ranks: collectives are simulated on this
rank, DDP is bypassed, and gradient hooks are off. Each trained parameter has a gradient of zeros beforehand, so that
only activations and temporaries are measured.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar

import torch
from torch import nn

from wavelet._utils._torch.autograd import gradient_hook_tables
from wavelet._utils._torch.collectives import LocalCollectives, has_other_ranks
from wavelet._utils._torch.compiler import eager
from wavelet._utils._torch.interception import current_mode
from wavelet._utils._torch.wrappers import abandon_forward
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.phases import Phase
from wavelet.batch.padding import with_padding
from wavelet.batch.rows import Rows
from wavelet.batch.shapes import shapes_in
from wavelet.decisions.faults import is_due_to_the_loss, is_own_fault
from wavelet.decisions.refusal import Feature, Refused
from wavelet.devices import Device, bytes_of, move, tensors_in
from wavelet.engine.common.options import Options
from wavelet.engine.runner.budget.recompute import recomputing
from wavelet.engine.runner.budget.setup import set_up
from wavelet.engine.runner.features.rewritten import RewrittenOperators
from wavelet.engine.runner.inside.modules import InsideModules
from wavelet.engine.runner.loss import run_loss
from wavelet.engine.runner.model import Model
from wavelet.model.graph import Graph
from wavelet.optimizations.skipping.fast_path import FastPath
from wavelet.safety.checks.device_asserts import asserting_on_host
from wavelet.safety.checks.operator_observer import OperatorObserver
from wavelet.safety.checks.sandbox import DroppedActivations
from wavelet.safety.state.rehearsal import CheckClock, rehearsal
from wavelet.waves.backward import Accumulation, Backward
from wavelet.waves.executor import use_threads, without_autocast
from wavelet.waves.memory.blocks import CallRecorder, find_blocks, order_blocks
from wavelet.waves.memory.edges import BlockEdges
from wavelet.waves.memory.footprint import Footprint, elements, single_block
from wavelet.waves.memory.heap import record_heap
from wavelet.waves.memory.recorders import NODE_BYTES, BlockBytes, BytesRecorder, SecondsRecorder
from wavelet.waves.progress_events import Watcher
from wavelet.waves.turns import Turns

_Result = TypeVar("_Result")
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
    fast: FastPath | None


class Meter(CheckClock):
    """Measures the memory and time of microbatches. Gradients are not counted, since they are resting memory.

    Args:
        blocks: The names of the modules that start the blocks, or None to find them automatically.

    Attributes:
        keeps_caches: Whether recomputed blocks keep what they add to key-value caches, since something reads it.
        communicates: Whether a measured forward or backward has called a collective.
        last_fast_path: The fast path of the last measurement, or None.
    """

    def __init__(self, model: Model, device: Device, options: Options, blocks: tuple[str, ...] | None) -> None:
        self._model = model
        self._device = device
        self._options = options
        self._blocks = blocks
        self._last_error: int | None = None  # only the id, since the error would keep activations alive
        self.keeps_caches = False
        self.communicates = False
        self.last_fast_path: FastPath | None = None

    def has_raised(self, error: Exception) -> bool:
        """Whether the last measurement raised ``error``, which may then be due to the choice of measured samples."""
        return id(error) == self._last_error

    def keep_caches(self, keeps_caches: bool) -> None:
        """Set whether recomputed blocks keep their entries in key-value caches from now on."""
        self.keeps_caches = keeps_caches

    def recomputing(self, blocks: Sequence[nn.Module]) -> AbstractContextManager[None]:
        """Surround a forward in which these blocks are recomputed."""
        return recomputing(blocks, keeps_caches=self.keeps_caches)

    def set_up(self, rows: Rows) -> bool:
        """Let the model do the one-time setup of its first forward, and return whether it had any."""
        with self.timing(Phase.MEASURING):
            return set_up(self._model, self._device, self._options, rows)

    def activation_bytes(self, batch: Any, recomputed: Sequence[nn.Module]) -> int:
        """Return the bytes that a forward would save for its backward, without saving them."""
        dropped = DroppedActivations(self._model.module)
        with self._rehearsal() as (_, observer), eager(), dropped, self.recomputing(recomputed):
            try:
                self._run_loss(move(batch, None, copy=True), observer)
            except (RuntimeError, TypeError) as error:
                # A loss that calls autograd itself raises when it needs a dropped activation. Count up to there.
                if is_own_fault(error):
                    raise
        return dropped.bytes

    def measure(self, footprint: Footprint, step: MeasuredStep, threads: int) -> None:
        """Measure a microbatch with the real run's number of intra-op threads, and add the result to ``footprint``."""
        _padded_if_possible(step, partial(self._measure_blocks, footprint, threads=threads))

    def measure_whole(
        self, batch: Any, recomputed: Sequence[nn.Module], fast: FastPath | None, inside: InsideModules | None
    ) -> BlockBytes | None:
        """Measure the memory of a batch that the loss function gets unsplit.

        Args:
            recomputed: The blocks that are recomputed in the backward.
            fast: The fast path of the real run, or None.
            inside: The feature that runs some modules as microbatches, or None. Those microbatches are left out of the
                measurement, which covers only the memory around them.

        Returns:
            The memory as a single block, with two numbers: the peak bytes, and as ``saved`` the most bytes that are
            held where a module would run its microbatches. The result is None if the batch must be measured again,
            because ``inside`` has asked for a new plan, or has run a check whose memory is part of the measurement.
        """
        direct = fast is not None and not self._model.communicates
        step = MeasuredStep(batch, recomputed, direct, fast)
        return _padded_if_possible(step, partial(self._measure_whole, inside=inside))

    def _measure_whole(self, step: MeasuredStep, inside: InsideModules | None) -> BlockBytes | None:
        batch = move(step.batch, None, copy=True)
        fast = step.fast and replace(step.fast)  # a copy has a ledger of its own
        heap = record_heap(self._model.device)
        # This copy of ``inside`` takes a memory reading in place of each module's microbatches, and stops at a failure.
        imitation = inside and replace(inside, stand_in=partial(heap.mark, _IN_MODULE), is_lenient=False)
        with self._rehearsal(has_gradients=True) as (stack, observer), _ending_at_refused_module(), heap:
            self.last_fast_path = fast
            with (
                self.recomputing(step.recomputed),
                imitation.forward(batch, [RewrittenOperators(fast)] if fast else []) if imitation else nullcontext(),
                fast.forward(batch, measuring=True) if fast else nullcontext(),
            ):
                loss = self._run_loss(batch, observer)
            graph = Graph(loss)
            outside_heap = NODE_BYTES * len(graph.nodes) + _bytes_in(batch)
            if fast is not None:
                fast.prepare_kernels(lambda: graph)
                fast.announce(graph)  # lets FSDP notice the backward
            self._backward(loss, stack, Watcher(), direct=step.direct)
        self._device.give_back()
        if imitation is not None and (imitation.num_checks or imitation.failure):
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
        batch = move(step.batch, None, copy=True)
        with self._rehearsal(has_gradients=True) as (stack, observer):
            stack.enter_context(recording)
            edges = BlockEdges(module, footprint.blocks or (None,), () if counts_calls else None)
            stack.callback(edges.remove)
            fast = None
            if step.fast is not None and footprint.blocks:  # the blocks are found in the model as it is written
                fast = self.last_fast_path = replace(step.fast, gates=footprint.gates(module))
            rewritten = nullcontext() if fast is None else fast.forward(batch, measuring=True)
            with self.recomputing(step.recomputed), edges.forward(watcher), rewritten:
                loss = self._run_loss(batch, observer)
            if fast is not None:
                fast.prepare_kernels(cache(partial(Graph, loss)))
            self._backward(loss, stack, watcher, direct=step.direct)
            watcher.backward_done()
            watcher.update_done()
        return edges.calls if counts_calls else {}

    def _run_loss(self, batch: Any, observer: OperatorObserver) -> torch.Tensor:
        """Call the loss function. As in a real attempt, a parameter is backed up before the loss writes to it."""
        has_fast_path = current_mode() is not None
        with nullcontext() if self._model.is_compiled() else observer.forward(has_mode=has_fast_path):
            return run_loss(self._model, self._options, batch)[0]

    def _backward(self, loss: torch.Tensor, stack: ExitStack, watcher: Watcher, *, direct: bool) -> None:
        graph = Graph(loss)
        parameters = set(map(id, self._model.parameters))
        for leaf in graph.leaves.values():
            if id(leaf) not in parameters:  # the loss trains a tensor outside the model
                stack.callback(setattr, leaf, "grad", leaf.grad)
                leaf.grad = None
        accumulation = Accumulation(Turns(self._options.timeout))
        stack.callback(accumulation.release)
        on_complete = watcher.count if isinstance(watcher, BytesRecorder) else None
        with without_autocast(self._model.device):
            Backward(loss, graph, accumulation, ordered=False, direct=direct, on_complete=on_complete).run()

    @contextmanager
    def _rehearsal(self, *, has_gradients: bool = False) -> Iterator[tuple[ExitStack, OperatorObserver]]:
        """Undo the side effects of a measurement. Yield a stack for further cleanup, and the forward's observer."""
        self.last_fast_path = None
        if self._last_error is not None:  # a forward that has raised may have left its activations in a reference cycle
            self._last_error = None
            gc.collect()
        try:
            with self.timing(Phase.MEASURING), ExitStack() as stack:
                yield stack, self._isolate(stack, has_gradients=has_gradients)
        except Exception as error:
            self._last_error = id(error)
            raise

    def _isolate(self, stack: ExitStack, *, has_gradients: bool) -> OperatorObserver:
        """Isolate a measurement from the modules' state, the other ranks and the gradients."""
        model = self._model
        is_compiled = model.is_compiled()
        isolation = rehearsal(
            model.module, self._device, self._options.loss, model.others.values(), watches=not is_compiled
        )
        observer = OperatorObserver(stack.enter_context(isolation))
        if not is_compiled:  # a dispatch mode would make the model run uncompiled
            stack.enter_context(asserting_on_host(model.device))
        if has_other_ranks() and not is_compiled:  # the other ranks may not be measuring
            stack.callback(self._note_collectives, stack.enter_context(LocalCollectives()))
        if model.is_sharded:
            stack.callback(abandon_forward, model.module)
        for wrapper in model.wrappers:
            stack.enter_context(replaced_attributes(wrapper, forward=wrapper.module))
        for parameter in model.parameters:
            stack.callback(setattr, parameter, "grad", parameter.grad)
            parameter.grad = torch.zeros_like(parameter) if has_gradients and parameter.requires_grad else None
            for hooks in gradient_hook_tables(parameter):  # a hook may step an optimizer
                stack.callback(hooks.update, dict(hooks))
                hooks.clear()
        return observer

    def _note_collectives(self, collectives: LocalCollectives) -> None:
        self.communicates |= bool(collectives.count)


def _bytes_in(batch: Any) -> int:
    return sum(map(bytes_of, tensors_in(batch)))


@contextmanager
def _ending_at_refused_module() -> Iterator[None]:
    """Suppress the `Refused` with which `InsideModules` asks for a new plan during a measurement."""
    try:
        yield
    except Refused as error:
        if error.refusal.feature is not Feature.PLAN:
            raise


def _padded_if_possible(step: MeasuredStep, measure: Callable[[MeasuredStep], _Result]) -> _Result:
    """Measure a step with some padding in its batch, or without if the model rejects that.

    Without padding, attention skips its mask and takes less memory, so the result would not bound padded batches.
    """
    padded = with_padding(step.batch)
    try:
        return measure(step._replace(batch=padded))
    except Exception as error:
        if padded is step.batch or not is_due_to_the_loss(error):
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
