"""Measuring the memory of a microbatch by a forward and a backward that leave no trace."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from wavelet._torch.autograd import gradient_hook_tables
from wavelet.devices import Device, bytes_of, move, tensors_in
from wavelet.in_place.budget.footprint import Footprint, elements
from wavelet.in_place.budget.recompute import recomputing
from wavelet.in_place.gradient import run_loss
from wavelet.in_place.model import Model, replaced_attributes
from wavelet.memory.available import is_allocation_failure
from wavelet.memory.blocks import CallRecorder, find_blocks, order_blocks
from wavelet.memory.edges import BlockEdges
from wavelet.memory.profile import shapes_in
from wavelet.memory.recorders import BytesRecorder, SecondsRecorder
from wavelet.microbatches.module_state import rehearsal
from wavelet.microbatches.padding import with_padding
from wavelet.microbatches.sandbox import DroppedActivations, eager
from wavelet.skipping.fast_path import FastPath
from wavelet.training.arguments import Options
from wavelet.waves.backward import Accumulation, Backward
from wavelet.waves.executor import use_threads, without_autocast
from wavelet.waves.graph import Graph
from wavelet.waves.turns import Turns
from wavelet.waves.watcher import Watcher


class Meter:
    """Fills a `Footprint`. The gradient buffer is not counted, since it is resting memory.

    Attributes:
        measuring: whether the loss function is being called for a measurement.
        has_failed: whether the last measurement has raised.
        seconds: how long all measurements took.
    """

    def __init__(self, model: Model, device: Device, options: Options, blocks: tuple[str, ...] | None) -> None:
        self._model, self._device, self._options, self._blocks = model, device, options, blocks
        self.measuring, self.has_failed, self.seconds = False, False, 0.0

    def activation_bytes(self, batch: Any, recomputed: Sequence[nn.Module]) -> int:
        """Count what a forward would keep for its backward, without keeping it."""
        dropped = DroppedActivations(self._model.module)
        # A loss that takes gradients itself raises when it needs them, and then counts up to there.
        with self._rehearsal(), eager(), dropped, recomputing(recomputed), suppress(RuntimeError, TypeError):
            run_loss(self._model, self._options, move(batch, None, copy=True))
        return dropped.bytes

    def measure(
        self,
        footprint: Footprint,
        batch: Any,
        recomputed: Sequence[nn.Module],
        *,
        direct: bool,
        threads: int,
        fast: FastPath | None,
    ) -> None:
        """Add a measurement; ``direct``, ``threads`` and ``fast`` are as in the real forward and backward.

        Without padding, attention skips its mask and takes less memory. The measurement must bound padded microbatches
        too, so it gets some padding unless the model rejects that.
        """
        padded = with_padding(batch)
        try:
            self._measure(footprint, padded, recomputed, direct, threads, fast)
            return
        except Exception as error:
            if padded is batch or is_allocation_failure(error):
                raise
        self._measure(footprint, batch, recomputed, direct, threads, fast)

    def _measure(
        self,
        footprint: Footprint,
        batch: Any,
        recomputed: Sequence[nn.Module],
        direct: bool,
        threads: int,
        fast: FastPath | None,
    ) -> None:
        module, shapes, is_coarse = self._model.module, shapes_in(batch), bool(recomputed) or self._model.is_compiled()

        def run(watcher: Watcher, recording: Any, *, counts_calls: bool = False) -> dict[str, int]:
            own = move(batch, None, copy=True)
            with self._rehearsal() as stack:
                for each in self._model.parameters:
                    each.grad = torch.zeros_like(each) if each.requires_grad else None
                stack.enter_context(recording)
                edges = BlockEdges(module, footprint.blocks or (None,), () if counts_calls else None)
                stack.callback(edges.remove)
                path = replace(fast, gates=footprint.gates(module)) if fast and footprint.blocks else None
                rewritten = nullcontext() if path is None else path.forward(own, measuring=True)
                with recomputing(recomputed), edges.forward(watcher), rewritten:
                    loss = run_loss(self._model, self._options, own)[0]
                self._backward(loss, stack, watcher, direct=direct)
                watcher.fell()
                watcher.turned()
            return edges.calls if counts_calls else {}

        if not footprint.blocks and is_coarse:
            footprint.blocks = (None,)
        elif not footprint.blocks:
            calls = CallRecorder(module, self._model.device)
            run(calls, calls.recording())
            tree = calls.tree()
            footprint.blocks = (
                (None, *order_blocks(tree, self._blocks))
                if self._blocks
                else tuple(each.module for each in find_blocks(tree))
            )
        size = len(footprint.blocks)
        recorder = BytesRecorder(
            module, size, self._device, sum(map(bytes_of, tensors_in(batch))), gradients_stay=False
        )
        # A hook would leave a weight's gradient to autograd, whose temporary the real backward does not make.
        path = run(recorder, recorder.recording(hooked=False), counts_calls=not is_coarse)
        if footprint.timed is None or elements(shapes) > 3 * footprint.timed[0]:
            clock = SecondsRecorder(size, self._device)
            run(clock, _timing(clock, threads))
            footprint.timed = elements(shapes), clock.result()
        footprint.add(shapes, recorder.result(), path)
        self._device.give_back()  # the profiler's records would stay resident

    def _end(self, started: float) -> None:
        self.measuring = False
        self.seconds += time.perf_counter() - started

    def _backward(self, loss: torch.Tensor, stack: ExitStack, watcher: Watcher, *, direct: bool) -> None:
        graph, own = Graph(loss), set(map(id, self._model.parameters))
        for leaf in (each for each in graph.leaves.values() if id(each) not in own):
            stack.callback(setattr, leaf, "grad", leaf.grad)
            leaf.grad = None
        accumulation = Accumulation(Turns(self._options.timeout))
        stack.callback(accumulation.release)
        count = watcher.count if isinstance(watcher, BytesRecorder) else None
        with without_autocast(self._model.device):
            Backward(loss, graph, accumulation, ordered=False, direct=direct, on_complete=count).run()

    @contextmanager
    def _rehearsal(self) -> Iterator[ExitStack]:
        model = self._model
        with ExitStack() as stack:
            stack.callback(self._end, time.perf_counter())
            self.measuring = self.has_failed = True
            others, is_compiled = list(model.others.values()), model.is_compiled()
            stack.enter_context(rehearsal(model.module, self._device, others, watches=not is_compiled))
            for wrapper in model.wrappers:  # other ranks may not be measuring
                stack.enter_context(replaced_attributes(wrapper, forward=wrapper.module))
            for each in model.parameters:
                stack.callback(setattr, each, "grad", each.grad)
                for hooks in gradient_hook_tables(each):  # one may step an optimizer
                    stack.callback(hooks.update, dict(hooks))
                    hooks.clear()
            yield stack
            self.has_failed = False


@contextmanager
def _timing(clock: SecondsRecorder, threads: int) -> Iterator[None]:
    before = torch.get_num_threads()
    use_threads(threads)
    clock.restart()
    try:
        yield
    finally:
        use_threads(before)
