"""Restores the model and the earlier gradients when an attempt at a batch is abandoned, or a state is loaded.

A snapshot of all modules would cost a small model too much at every batch. So only the first two batches take one, to
find the attributes that forwards change, such as a count of steps. Later batches save those, and the buffers.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from wavelet.devices import Device
from wavelet.devices.gradients import add_, multiply_
from wavelet.engine.runner.model import Model
from wavelet.model.buffers_and_attributes import ABSENT, Slot, write
from wavelet.safety.state.saved_state import SavedState
from wavelet.safety.state.snapshot import Snapshot

_WATCHED_BATCHES = 2
"""The first forward may set something up, which hides most changes from `Snapshot.changed_counters`."""


class Rollback:
    """Knows which buffers and plain attributes forwards change, and begins the `SavedState` of each attempt."""

    def __init__(self, model: Model, device: Device) -> None:
        self._model = model
        self._device = device
        self._saved_buffers: list[Tensor | None] = []  # kept between batches, so that saving allocates nothing
        self._counters: dict[int, set[str]] = {}  # attribute names by module id, since layers come and go
        self._snapshot: Snapshot | None = None
        self._num_batches = 0

    def prepare(self, *, restores_modules: bool) -> SavedState:
        """Capture the random state, and the model's counters and buffers.

        ``restores_modules`` says that the attempt captures the modules by itself, so they need no copy here.
        """
        model = self._model
        saved = SavedState(self._device)
        covers_modules = not restores_modules and not model.is_lazy
        if covers_modules and len(model.buffers) > 0:
            if len(self._saved_buffers) != len(model.buffers):
                self._saved_buffers = [None] * len(model.buffers)
            saved.capture_buffers(model.buffers, self._saved_buffers)
        snapshot = None
        if covers_modules and self._num_batches < _WATCHED_BATCHES:
            snapshot = Snapshot((("", module) for module in model.modules), tensors=False)
        self._snapshot = snapshot
        counters = self._counter_values()
        saved.add_counters(lambda: counters | ({} if snapshot is None else snapshot.changed_counters()), model.modules)
        return saved

    def commit(self) -> None:
        """Note that the attempt since the last `prepare` has succeeded, and which attributes it has changed."""
        self._num_batches += 1
        if self._snapshot is not None:
            self._note_counters(self._snapshot.changed_counters())
        self._snapshot = None

    def state_dict(self) -> dict[str, Any]:
        """Return the buffers, and the plain attributes that forwards change."""
        return {
            "buffers": [None if buffer is None else buffer.detach() for buffer in self._model.buffers.values()],
            "attributes": [(*slot, value) for slot, value in self._counter_values().items() if value is not ABSENT],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._model.buffers.load(state["buffers"])
        counters = {(index, name): value for index, name, value in state.get("attributes", ())}
        write(counters, self._model.modules)
        self._counters.clear()
        self._note_counters(counters)

    def _note_counters(self, slots: Iterable[Slot]) -> None:
        for index, name in slots:
            self._counters.setdefault(id(self._model.modules[index]), set()).add(name)

    def _counter_values(self) -> dict[Slot, Any]:
        if not self._counters:
            return {}
        return {
            (index, name): vars(module).get(name, ABSENT)
            for index, module in enumerate(self._model.modules)
            if id(module) in self._counters
            for name in sorted(self._counters[id(module)])
        }


class EarlierGradients:
    """The values of ``.grad`` from before an attempt, set aside so that ``.grad`` holds only the attempt's gradient."""

    def __init__(self) -> None:
        self._aside: dict[int, tuple[Tensor, Tensor | None]] = {}  # by the id of the tensor

    def set_aside(self, tensors: Iterable[Tensor]) -> None:
        """Take each tensor's ``.grad`` and leave None, unless that tensor's gradient is already set aside."""
        for tensor in tensors:
            if id(tensor) not in self._aside:
                self._aside[id(tensor)] = tensor, tensor.grad
                tensor.grad = None

    def hides_any(self) -> bool:
        """Whether a gradient is set aside, which the plain loop's forward would see."""
        return any(earlier is not None for _, earlier in self._aside.values())

    def merge(self, factor: float, tensors: Iterable[Tensor] | None = None) -> None:
        """Multiply the attempt's gradients by ``factor`` and add the earlier ones to them; by default for all."""
        keys = list(self._aside) if tensors is None else [key for key in map(id, tensors) if key in self._aside]
        if keys:
            _merge([self._aside.pop(key) for key in keys], factor)

    def put_back(self) -> None:
        """Drop the attempt's gradients, and restore the earlier ones."""
        for tensor, earlier in self._aside.values():
            tensor.grad = earlier
        self._aside.clear()

    def take_partial(self) -> dict[int, Tensor | None]:
        """Take what the attempt has accumulated so far, so that a backward inside the next forward stands alone."""
        partial = {}
        for key, (tensor, _) in self._aside.items():
            partial[key] = tensor.grad
            tensor.grad = None
        return partial

    def scale_own(self, factor: float, multiplier: Tensor | None, partial: dict[int, Tensor | None]) -> None:
        """Weigh what the loss function has left in ``.grad`` by a backward of its own, and add ``partial`` again.

        That gradient is multiplied by ``factor`` and, unless it is None, by the tensor ``multiplier``. ``partial``
        holds the gradients that `take_partial` removed before the forward, and may be empty.
        """
        if not self._aside:
            return
        if multiplier is not None:
            for tensor, _ in self._aside.values():
                if tensor.grad is not None:
                    tensor.grad.mul_(multiplier.to(tensor.grad.device))
        _merge([(tensor, partial.get(key)) for key, (tensor, _) in self._aside.items()], factor)


@torch.no_grad()
def _merge(pairs: Sequence[tuple[Tensor, Tensor | None]], factor: float) -> None:
    """For each pair ``(tensor, other)``, set ``tensor.grad`` to ``other + factor * tensor.grad``."""
    new = [tensor.grad for tensor, _ in pairs]
    totals = [other for _, other in pairs]
    if not math.isclose(factor, 1.0, rel_tol=1e-9):  # a quotient of equal counts may be off in its last bits
        multiply_(new, factor)
    add_(totals, new)
    for (tensor, _), total in zip(pairs, totals, strict=True):
        tensor.grad = total
