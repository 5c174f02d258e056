"""Saves and loads what forwards leave in a model: its buffers, and plain attributes such as a count of steps."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from wavelet.engine.runner.model import Model
from wavelet.model.buffers_and_attributes import AssignedAttributes
from wavelet.model.snapshot import Snapshot

_WATCHED_BATCHES = 2
"""The first forward may set something up, which hides most changes from `Snapshot.changed_counters`."""


class Counters:
    """Learns from the first batches which plain attributes forwards change. Watching all would slow a small model."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._attributes = AssignedAttributes(lambda: model.modules)
        self._num_watched = 0

    def watching(self) -> AbstractContextManager[None]:
        """Surround a batch."""
        return self._compared() if self._num_watched < _WATCHED_BATCHES and not self._model.is_lazy else nullcontext()

    def state_dict(self) -> dict[str, Any]:
        """Return the buffers, and the plain attributes that forwards change."""
        return {
            "buffers": [None if buffer is None else buffer.detach() for buffer in self._model.buffers.values()],
            "attributes": self._attributes.saved(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._model.buffers.load(state["buffers"])
        self._attributes.load(state.get("attributes", ()))

    @contextmanager
    def _compared(self) -> Iterator[None]:
        snapshot = Snapshot((("", module) for module in self._model.modules), tensors=False)
        yield
        self._num_watched += 1
        self._attributes.add(snapshot.changed_counters())
