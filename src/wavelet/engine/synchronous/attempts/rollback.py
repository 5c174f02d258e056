"""Restoring what a forward has changed in the model when an attempt at a batch is abandoned, or a state is loaded.

A snapshot of all modules would cost a small model too much at every batch. So only the first two batches take one, to
find the attributes that forwards change, such as a count of steps. Later batches save those, and the buffers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor

from wavelet.devices import Device
from wavelet.devices.device import RandomState
from wavelet.engine.synchronous.model import Model
from wavelet.waves.buffers_and_attributes import ABSENT, Slot, write
from wavelet.waves.snapshot import Snapshot

_WATCHED_BATCHES = 2
"""The first forward may set something up, which hides most changes from `Snapshot.changed_counters`."""


class Rollback:
    """Knows the model's buffers, and the plain attributes that its first forwards were seen to change."""

    def __init__(self, model: Model, device: Device) -> None:
        self._model = model
        self._device = device
        self._saved_buffers: list[Tensor | None] = []  # kept between batches, so that saving allocates nothing
        self._counters: dict[int, set[str]] = {}  # their names by the id of their module, since layers come and go
        self._snapshot: Snapshot | None = None
        self._num_batches = 0

    def prepare(self, *, is_verified: bool) -> Callable[[], None]:
        """Return what restores the random state and the model as they are now.

        An attempt that ``is_verified`` restores the modules by itself.
        """
        model = self._model
        random_state = RandomState(self._device)
        counters = self._counter_values()
        covers_modules = not is_verified and not model.is_lazy
        covers_buffers = covers_modules and len(model.buffers) > 0
        if covers_buffers:
            if len(self._saved_buffers) != len(model.buffers):
                self._saved_buffers = [None] * len(model.buffers)
            model.buffers.save(self._saved_buffers)
        snapshot = None
        if covers_modules and self._num_batches < _WATCHED_BATCHES:
            snapshot = Snapshot((("", module) for module in model.modules), tensors=False)
        self._snapshot = snapshot

        def restore() -> None:
            random_state.restore()
            newly_changed = {} if snapshot is None else snapshot.changed_counters()
            write(counters | newly_changed, model.modules)
            if covers_buffers:
                model.buffers.load(self._saved_buffers)

        return restore

    def commit(self) -> None:
        """Note that the attempt since the last `prepare` has succeeded, and which attributes it has changed."""
        self._num_batches += 1
        if self._snapshot is not None:
            self._note_counters(self._snapshot.changed_counters())
        self._snapshot = None

    def state_dict(self) -> dict[str, Any]:
        """Return what forwards have left in the model."""
        return {
            "buffers": [None if buffer is None else buffer.detach() for buffer in self._model.buffers.values()],
            "attributes": [(*slot, value) for slot, value in self._counter_values().items() if value is not ABSENT],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Put that back into the model."""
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
