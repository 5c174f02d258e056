"""The deferred tensors that one checkpointed block, or the whole forward, has made and not yet computed."""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from wavelet._utils._torch.interception import saved_tensor_hooks, without_modes
from wavelet.waves.skipping.rows import TokenRows


class Waiting(Protocol):
    """The storage of deferred tensors, or the step that makes arranged ones."""

    def dense(self) -> Any:
        """Compute it."""


class PackedTensor(NamedTuple):
    """An ordinary tensor whose rows were taken. They may be used again as long as its ``state`` is the same."""

    tensor: weakref.ref[Tensor]
    state: tuple[Any, ...]
    rows: TokenRows


class BlockScope:
    """The whole forward, or one run of a checkpointed block. It numbers what waits in it, in the order of making.

    Args:
        kept: the numbers of those to keep alive, since the first run of the block has computed them.

    Attributes:
        hooks: the saved-tensor hooks under which it began.
        flushed: the numbers of those that a flush has computed.
        last_packed: the last ordinary tensor whose rows were taken.
    """

    def __init__(self, kept: Collection[int] = ()) -> None:
        self.hooks = saved_tensor_hooks()
        self.flushed: set[int] = set()
        self.last_packed: PackedTensor | None = None
        self._kept = kept
        # These are weak, since what nobody holds need not be computed.
        self._storages: dict[int, weakref.ref[Waiting]] = {}
        self._steps: dict[int, weakref.ref[Waiting]] = {}
        self._held: list[Waiting] = []
        self._count = 0

    def add(self, waiting: Waiting, *, is_step: bool = False) -> None:
        """Note a storage or a step that was made here."""
        (self._steps if is_step else self._storages)[self._count] = weakref.ref(waiting)
        if self._count in self._kept:
            self._held.append(waiting)  # the first run computed it, so the recomputation must too
        self._count += 1

    def note_packed(self, packed: PackedTensor) -> None:
        """Remember the last ordinary tensor whose rows were taken."""
        self.last_packed = packed

    def clear(self) -> None:
        """Forget all storages, steps and rows."""
        self._storages = {}
        self._steps = {}
        self._held = []
        self.last_packed = None

    def flush(self) -> None:
        """Compute all that is still alive."""
        self.last_packed = None
        self.flush_steps()  # first, since they keep storages alive
        self._compute(self._storages)

    def flush_steps(self) -> None:
        """Compute the steps that are still alive."""
        self._compute(self._steps)

    def _compute(self, numbered: dict[int, weakref.ref[Waiting]]) -> None:
        alive = {number: waiting for number, reference in numbered.items() if (waiting := reference()) is not None}
        numbered.clear()
        with without_modes():
            for waiting in alive.values():
                waiting.dense()
        self.flushed.update(alive)
