"""Running a batch as the plain loop does without a closer look, which would cost a small model too much time."""

from __future__ import annotations

from typing import Any, NamedTuple

from wavelet.engine.synchronous.context import BatchContext
from wavelet.waves.batch import cost
from wavelet.waves.microbatches.split import TOO_SMALL
from wavelet.waves.refusal import Refusal, refusal_from_state, refusal_to_state

MAX_KINDS = 64
"""Kinds of batch that are remembered. A batch that carries a unique string would otherwise be checked every time."""
_NUM_BATCHES = 64
"""How many batches follow a plain one without a look. The model may change meanwhile, as when layers are unfrozen."""


class _Shortcut(NamedTuple):
    """How many more batches of one structure, and of how many elements at most, run plainly, and why."""

    batches_left: int
    max_elements: int
    refusal: Refusal


class Shortcuts:
    """Remembers the structures of the batches that have had nothing to gain."""

    def __init__(self) -> None:
        self._shortcuts: dict[str, _Shortcut] = {}

    def take(self, context: BatchContext) -> Refusal | None:
        """Return why a batch runs plainly, or None if it needs a closer look."""
        threads = cost.wave_threads(is_on_gpu=context.model.device.type != "cpu")
        if cost.is_tiny(context.model.size, context.elements, threads):
            return TOO_SMALL
        key = str(context.structure)
        shortcut = self._shortcuts.get(key)
        if shortcut is None or not shortcut.batches_left or context.elements > shortcut.max_elements:
            return None
        self._shortcuts[key] = _Shortcut(shortcut.batches_left - 1, shortcut.max_elements, shortcut.refusal)
        return shortcut.refusal

    def add(self, context: BatchContext, refusal: Refusal) -> None:
        """Let the next batches like this one, and no larger, run plainly too."""
        if len(self._shortcuts) < MAX_KINDS:
            self._shortcuts[str(context.structure)] = _Shortcut(_NUM_BATCHES, context.elements, refusal)

    def state_dict(self) -> dict[str, Any]:
        """Return plain values."""
        return {
            key: (shortcut.batches_left, shortcut.max_elements, refusal_to_state(shortcut.refusal))
            for key, shortcut in self._shortcuts.items()
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned."""
        self._shortcuts = {
            key: _Shortcut(batches_left, max_elements, refusal_from_state(refusal))
            for key, (batches_left, max_elements, refusal) in state.items()
        }
