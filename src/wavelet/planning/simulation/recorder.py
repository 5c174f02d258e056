"""Measures a `Workload` by timing the engine's steps, and replays one step to divide that time among the layers.

A workload is the cluster simulator's description of a typical batch: the times and the gradient size of each layer, the
engine's schedule, and how many rows of each embedding are used.
"""

import math
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge
from torch.optim import Optimizer

from wavelet.devices import move, num_samples
from wavelet.devices.device import autocasting
from wavelet.engine.autotune import trial, untouched
from wavelet.engine.synchronous.runtime import SynchronousRuntime
from wavelet.engine.wavelet import Wavelet
from wavelet.exchange import Alone
from wavelet.exchange.sync.rows import embeddings_of
from wavelet.model.graph import Graph
from wavelet.model.loss import split_result
from wavelet.optimizers import optimizer_step
from wavelet.planning.simulation.layers import Layers
from wavelet.planning.simulation.workload import UsedRows, Workload
from wavelet.tape.entry.scopes import leave_alone, on_this_thread
from wavelet.waves.schedules import Schedule
from wavelet.waves.weight_gradients import WeightGradient, find_weight_gradients


def record_workloads(
    model: nn.Module, optimizer: Optimizer, loss: Any, batches: Sequence[Any], **options: Any
) -> dict[str, Workload]:
    """Measure the ``"plain"`` loop and the ``"default"`` in turn on a copy, with the same optimizer kernel."""
    with untouched(model), trial(model, optimizer) as own:
        make = partial(Recorder, model, own, loss, fused=True, **options)
        plain, default = make(waves=1, microbatches=None), make()
        with plain.engine, default.engine:
            for batch in (batches[0], *batches):
                plain.step(batch)
                default.step(batch)
            return {"plain": plain.workload(), "default": default.workload()}


class _TimedStep(NamedTuple):
    seconds: float
    schedule: Schedule
    microbatches: list[Any]
    num_samples: int


class Recorder:
    """Trains with the schedule of several ranks but without communication. The first step is a warm-up.

    The arguments are those of `Wavelet`. The weights are of no use afterwards, so pass a copy.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, loss: Any, **options: Any) -> None:
        self._model, self._optimizer, self._loss = model, optimizer, loss
        self._device = next(model.parameters()).device
        parameters = list(model.parameters())
        by_rows = {parameters[index] for index in embeddings_of(model)}
        self._embeddings = [
            module for module in model.modules() if by_rows.intersection(module.parameters(recurse=False))
        ]
        self._microbatches: list[Any] = []
        self._steps: list[_TimedStep] = []
        self._rows: list[dict[Tensor, set[int]]] = []
        self.engine = Wavelet(model, optimizer, self._recording_loss, exchange=Alone(), **options)
        assert isinstance(self.engine.runtime, SynchronousRuntime)
        overlapped = sum(weight.nbytes for weight in parameters if weight.requires_grad and weight not in by_rows)
        self.engine.runtime.simulate_overlap(overlapped)

    def step(self, batch: Any) -> None:
        """Train one batch. The time of a check or a memory measurement is not counted."""
        self._microbatches, samples = [], num_samples(batch)
        self._rows.append(defaultdict(set))
        start = _now(self._device) - self.engine.runtime.rehearsals.seconds
        self.engine.step(move(batch, None, copy=True))
        seconds = _now(self._device) - self.engine.runtime.rehearsals.seconds - start
        schedule = self.engine.schedule
        self._steps.append(_TimedStep(seconds, schedule, self._microbatches[-schedule.microbatches :], samples))

    def workload(self) -> Workload:
        """Replay the median step, and scale it to the mean time of all. Each trained tensor is a layer."""
        steps, options = self._steps[1:], self.engine.runtime.options
        _, schedule, microbatches, samples = sorted(steps, key=lambda step: step.seconds)[(len(steps) - 1) // 2]
        replay, forward, totals = _Replay(self._device), 0.0, []
        with on_this_thread(leave_alone):  # the replay needs torch's own graph
            for microbatch in microbatches:
                start = _now(self._device)
                with autocasting(self._device, options.autocast):
                    loss = split_result(self._loss(self._model, move(microbatch, self._device, copy=True)))[0]
                forward += _now(self._device) - start
                replay.backward(loss)
                totals.append(_now(self._device) - start)
        start = _now(self._device)
        optimizer_step.clip(self._optimizer, options.settings.clip_grad_norm)
        optimizer_step.step(self._optimizer, fused=options.tuning.fused)
        updating = _now(self._device) - start
        self._model.zero_grad()

        mean, trained = fmean(step.seconds for step in steps), list(reversed(replay.seconds))
        scale = mean / (forward + sum(replay.seconds.values()) + updating)
        layers = Layers(
            forward=(scale * forward / len(trained),) * len(trained),
            backward=tuple(scale * replay.seconds[weight] for weight in trained),
            bytes=tuple(weight.nbytes for weight in trained),
            update=scale * updating,
            samples=samples,
            variation=tuple(step.seconds / mean for step in steps),
        )
        used = (self._used_rows(layer, weight) for layer, weight in enumerate(trained))
        return Workload(
            layers,
            schedule,
            shares=tuple(seconds / sum(totals) for seconds in totals),
            embeddings=tuple(filter(None, used)),
        )

    def _recording_loss(self, model: nn.Module, batch: Any) -> Any:
        if self.engine.checking:
            return self._loss(model, batch)
        self._microbatches.append(move(batch, None, copy=True))
        with ExitStack() as hooks:
            for embedding in self._embeddings:
                hooks.enter_context(embedding.register_forward_pre_hook(self._record_rows))
            return self._loss(model, batch)

    def _record_rows(self, embedding: Any, arguments: tuple[Any, ...]) -> None:
        if arguments and isinstance(arguments[0], Tensor):
            self._rows[-1][embedding.weight].update(arguments[0].unique().tolist())

    def _used_rows(self, layer: int, weight: Tensor) -> UsedRows | None:
        batches = [rows[weight] for rows in self._rows[1:]]
        if not (mean := fmean(map(len, batches))):
            return None
        growth = math.log(len(set().union(*batches)) / mean, len(batches)) if len(batches) > 1 else 1.0
        return UsedRows(layer, len(weight), mean / len(weight), growth)


class _Replay:
    """Runs backwards, and records when each parameter's gradient is complete.

    Attributes:
        seconds: The time from the previous gradient to each parameter's gradient, in the order of completion.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.seconds: dict[Tensor, float] = {}
        self._ends: dict[Tensor, float] = {}

    def backward(self, loss: Tensor) -> None:
        last, graph = _now(self._device), Graph(loss)
        weights = find_weight_gradients(graph)
        taken = {leaf for weight in weights for leaf in weight.leaves}
        others = [tensor for leaf, tensor in graph.leaves.items() if leaf not in taken]
        self._ends.clear()
        with ExitStack() as hooks:
            for weight in weights:
                hooks.enter_context(weight.node.register_prehook(partial(self._compute, weight)))
            for tensor in others:
                hooks.enter_context(tensor.register_post_accumulate_grad_hook(self._finished))
            inputs: Any = [*others, *(GradientEdge(weight.node, 0) for weight in weights)]
            torch.autograd.backward(loss, inputs=inputs if weights else None)
        for parameter, end in sorted(self._ends.items(), key=lambda entry: entry[1]):
            self.seconds[parameter], last = self.seconds.get(parameter, 0.0) + end - last, end

    def _compute(self, weight: WeightGradient, gradients: tuple[Tensor | None, ...]) -> None:
        if gradients[0] is not None:
            weight.bind(gradients[0])()
        for parameter in weight.parameters:
            self._finished(parameter)

    def _finished(self, parameter: Tensor) -> None:
        if isinstance(parameter, nn.Parameter):
            self._ends[parameter] = _now(self._device)


def _now(device: torch.device) -> float:
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
