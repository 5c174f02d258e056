"""Profiles an engine's first batches, one at a time: it finds the model's blocks, then their memory and time."""

import itertools
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import torch
from torch import nn

from wavelet.batch.shapes import Shapes, fits, shapes_in
from wavelet.budget.blocks import CallRecorder, find_blocks, order_blocks
from wavelet.budget.edges import BlockEdges
from wavelet.budget.profile import NO_CONTENTION, Profile, Timing, model_print
from wavelet.budget.recorders import BlockBytes, BlockSeconds, BytesRecorder, SecondsRecorder
from wavelet.budget.seconds import contention_in, seconds_between
from wavelet.devices import Device, bytes_of, tensors_in
from wavelet.engine.asynchronous.wave import Wave, WaveGroup
from wavelet.waves.progress_events import Event, Watcher, timed
from wavelet.waves.rules.rule import UpdateRule

Lesson = Literal["calls", "bytes", "seconds"]
MakeEdges = Callable[[], BlockEdges]


@dataclass
class Watch:
    """How one batch is observed while it runs.

    Args:
        watcher: The receiver of the batch's forward, backward and update events.
        edges: Makes the hooks at the model's block boundaries.
        lesson: What is measured on this batch: module ``"calls"``, ``"bytes"``, ``"seconds"``, or None for nothing.
        recording: A context manager around the whole step.
        calls: How often the forward has called each watched module.
    """

    watcher: Watcher = field(default_factory=Watcher)
    edges: MakeEdges | None = None
    lesson: Lesson | None = None
    recording: AbstractContextManager[Any] = field(default_factory=nullcontext)
    calls: Mapping[str, int] = field(default_factory=dict)

    @property
    def here(self) -> bool:
        """Whether the whole step runs in the caller's thread."""
        return self.lesson is not None

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Wrap the batch's forward. Only then does the model have the hooks, so that it can be copied and pickled."""
        if self.edges is None:
            yield
            return
        edges = self.edges()
        try:
            with edges.forward(self.watcher):
                yield
        finally:
            edges.remove()
        self.calls = edges.calls


class Profiler:
    """Measures the memory and time of a batch, and notices a batch that the measurements do not cover.

    Args:
        waves: The waves, whose batches are watched one at a time.
        rule: The update rule, which determines the memory of an update.
        blocks: The names of the modules that start each block after the first, or None to find them automatically.
        coarse: Whether to treat the model as one block, because its submodules cannot be hooked.
    """

    def __init__(
        self, waves: WaveGroup, rule: UpdateRule, device: Device, blocks: tuple[str, ...] | None, *, coarse: bool
    ) -> None:
        self._waves, self._rule, self._device = waves, rule, device
        self._wanted = blocks
        self.blocks: tuple[str | None, ...] | None = (None,) if coarse else None  # where each block begins
        self._coarse = coarse
        self._paths: list[Mapping[str, int]] = []
        self._bytes: BlockBytes | None = None
        self._seconds: list[BlockSeconds] = []
        self._contention = self._tight = NO_CONTENTION
        self._between = 0.0
        self._threads = 1
        self.num_timed = waves.num_waves  # the number of batches to time
        self.last = 2 * waves.num_waves + 1  # the number of the batch after which a plan must be possible
        self._shapes: list[Shapes] = []
        self._batch_bytes = 0
        self._update_covered = False
        self._modes: set[Any] = set()
        self._last_modes: dict[int, Any] = {}

    def adopt(self, profile: Profile) -> None:
        """Take over the measurements of ``profile``."""
        self.blocks = profile.blocks
        self._paths = list(profile.paths)
        self._bytes = profile.bytes
        timing = profile.timing(self._waves.num_waves)
        self._seconds = [timing.seconds] * self.num_timed
        self._contention, self._tight, self._between = timing.contention, timing.tight, timing.between
        self._shapes, self._batch_bytes = list(profile.shapes), profile.batch_bytes
        self._update_covered = True
        for wave in self._waves.waves:
            self._modes.add(_modes_key(wave))

    @property
    def enough(self) -> bool:
        """Whether a plan can be made."""
        if self._bytes is None or not self._seconds:
            return False
        return len(self._seconds) >= self.num_timed or self._waves.num_batches > self.last

    def lesson(self, wave: Wave, batch: Any, *, updates: bool, first: bool) -> Lesson | None:
        """Return what to measure on the next batch of ``wave``, or None if the profile covers it.

        Args:
            wave: The wave, which must have run a batch already.
            updates: Whether an update follows.
            first: Whether that update is the wave's first, which initializes lazy state.
        """
        if self.blocks is None:
            return "calls"
        if not self.enough and not self._seconds and self._waves.num_batches >= self.last:
            return "seconds"
        if first:
            return None if self.enough else "seconds"
        if self._bytes is None or not self._covers(wave, batch, updates=updates):
            return "bytes"
        return None if self.enough else "seconds"

    def watch(self, lesson: Lesson, wave: Wave, batch: Any) -> Watch:
        """Return the instrumentation for a batch that is measured."""
        model = wave.tensors.model
        if lesson == "calls":
            calls = CallRecorder(model, self._device.device)
            return Watch(calls, partial(BlockEdges, model, (None,)), lesson, calls.recording())
        assert self.blocks is not None
        if lesson == "seconds":
            seconds = SecondsRecorder(len(self.blocks), self._device)
            return Watch(seconds, partial(BlockEdges, model, self.blocks), lesson)
        edges = partial(BlockEdges, model, self.blocks, None if self._coarse else ())
        stay = self._rule.settings.accumulate > 1
        weights = nn.ParameterList(wave.tensors.parameters)
        recorder = BytesRecorder(weights, len(self.blocks), self._device, self._bytes_of(batch), gradients_stay=stay)
        return Watch(recorder, edges, lesson, recorder.recording())

    def learn(self, watch: Watch, wave: Wave, batch: Any, *, updates: bool) -> None:
        """Add the measurements that ``watch`` has recorded to the profile."""
        self._threads = torch.get_num_threads()  # while the engine runs, this is one wave's thread count
        if isinstance(watch.watcher, CallRecorder):
            self._learn_calls(watch.watcher)
        elif isinstance(watch.watcher, SecondsRecorder):
            self._seconds.append(watch.watcher.result())
        elif isinstance(watch.watcher, BytesRecorder):
            found = watch.watcher.result()
            self._bytes = found if self._bytes is None else self._bytes.most(found)
            self._shapes.append(shapes_in(batch))
            if not self._coarse:
                self._paths.append(watch.calls)
            self._batch_bytes = max(self._batch_bytes, self._bytes_of(batch))
            self._update_covered = self._update_covered or updates
            self._modes.add(_modes_key(wave))

    def time(self, events: list[Event], *, freely: bool = True, tightly: bool = True) -> None:
        """Measure contention from the events of overlapping batches.

        ``freely`` stores it as the contention without a budget, and ``tightly`` as that under the smallest budget.
        """
        events = timed(events, self._device)
        found = contention_in(events, BlockSeconds.of(self._seconds))
        if tightly:
            self._tight = found
        if freely:
            self._contention = found
            self._between = seconds_between(events, self._waves.num_waves)

    def profile(self) -> Profile:
        """Return the measurements so far as a profile."""
        assert self.blocks is not None
        assert self._bytes is not None
        tensors = self._waves[0].tensors
        with tensors.installed():
            model = model_print(tensors.model)
            buffer_bytes = sum(bytes_of(buffer) for buffer in tensors.buffers.values() if buffer is not None)
        seconds = BlockSeconds.of(self._seconds)
        timing = Timing(self._threads, seconds, self._contention, self._tight, self._between)
        return Profile(
            model=model,
            device=self._device.device.type,
            blocks=self.blocks,
            paths=tuple(self._paths),
            bytes=self._bytes,
            timings={self._waves.num_waves: timing},
            samples=max(map(_samples, self._shapes)),
            shapes=tuple(self._shapes),
            batch_bytes=self._batch_bytes,
            parameter_bytes=sum(parameter.nbytes for parameter in tensors.parameters),
            shared_bytes=sum(tensors.parameters[index].nbytes for index in self._rule.shared),
            gradient_bytes=self._gradient_bytes(),
            buffer_bytes=buffer_bytes,
            optimizer_bytes=self._rule.optimizers[0].state_bytes(),
            library_bytes=self._device.library_bytes(),
            exchange_bytes=self._rule.exchange.resting_bytes(),
        )

    def _gradient_bytes(self) -> int:
        """Return the size of the gradients of an update, whose batches may train different parts of the model."""
        modes = self._modes if self._rule.settings.accumulate > 1 else {_modes_key(self._waves[0])}
        trained = map(any, zip(*(trainable for _, trainable in modes), strict=True))
        return sum(weight.nbytes for weight in itertools.compress(self._waves[0].tensors.parameters, trained))

    def _covers(self, wave: Wave, batch: Any, *, updates: bool) -> bool:
        if updates and not self._update_covered:
            return False
        modes = wave.tensors.modes
        if self._last_modes.get(wave.index) is not modes:
            if _modes_key(wave) not in self._modes:
                return False
            self._last_modes[wave.index] = modes
        return fits(shapes_in(batch), self._shapes)

    def _learn_calls(self, recorder: CallRecorder) -> None:
        tree = recorder.tree()
        if self._wanted is None:
            self.blocks = tuple(block.module for block in find_blocks(tree))
        else:
            self.blocks = (None, *order_blocks(tree, self._wanted))

    def _bytes_of(self, batch: Any) -> int:
        """Return the size of the tensors that are on the device before the step."""
        return sum(bytes_of(tensor) for tensor in tensors_in(batch) if tensor.device == self._device.device)


def _modes_key(wave: Wave) -> Any:
    training, trainable = wave.tensors.modes
    return tuple(training), tuple(trainable)


def _samples(shapes: Shapes) -> int:
    return next((shape[0] for shape in shapes if shape), 1)
