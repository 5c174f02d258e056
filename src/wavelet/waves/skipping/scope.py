"""The deferred tensors that one checkpointed block, or the whole forward, has made and not yet computed."""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import Any, NamedTuple

from torch import Tensor

from wavelet._utils._torch.interception import saved_tensor_hooks, without_modes
from wavelet.waves.skipping.deferred import Storage, TokenRows


class PackedTensor(NamedTuple):
    """An ordinary tensor whose rows were taken. They may be used again as long as its ``state`` is the same."""

    tensor: weakref.ref[Tensor]
    state: tuple[Any, ...]
    rows: TokenRows


class BlockScope:
    """The whole forward, or one run of a checkpointed block. It numbers its storages in the order of their making.

    Args:
        kept: the numbers of the storages to keep alive, since the first run of the block has computed them.

    Attributes:
        hooks: the saved-tensor hooks under which it began.
        flushed: the numbers of the storages that `flush` has computed.
        last_packed: the last ordinary tensor whose rows were taken.
    """

    def __init__(self, kept: Collection[int] = ()) -> None:
        self.hooks = saved_tensor_hooks()
        self.flushed: set[int] = set()
        self.last_packed: PackedTensor | None = None
        self._kept = kept
        self._waiting: list[tuple[int, weakref.ref[Storage]]] = []  # weak, since what nobody holds need not be computed
        self._held: list[Storage] = []
        self._count = 0

    def add(self, storage: Storage) -> None:
        """Note a storage that was made here."""
        self._waiting.append((self._count, weakref.ref(storage)))
        if self._count in self._kept:
            self._held.append(storage)  # the first run computed it, so the recomputation must too
        self._count += 1

    def note_packed(self, packed: PackedTensor) -> None:
        """Remember the last ordinary tensor whose rows were taken."""
        self.last_packed = packed

    def clear(self) -> None:
        """Forget all storages and rows."""
        self._waiting = []
        self._held = []
        self.last_packed = None

    def flush(self) -> None:
        """Compute the storages that are still alive, and note their numbers."""
        alive: dict[int, Storage] = {}
        for number, reference in self._waiting:
            storage = reference()
            if storage is not None:
                alive[number] = storage
        self._waiting = []
        self.last_packed = None
        with without_modes():
            for storage in alive.values():
                storage.dense()
        self.flushed.update(alive)
