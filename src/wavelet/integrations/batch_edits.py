"""Detects that a ``training_step`` edits its batch for a later hook. An optimized call would edit only a copy."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from wavelet._utils._torch.interception import without_modes
from wavelet._utils._torch.tensors import version_of
from wavelet.devices import map_tensors
from wavelet.engine.runner.effects.guard import EffectGuard

_POSITION_IN_MODULE, _POSITION_IN_CALLBACK = 2, 4
"""The place of the batch among the parameters of a hook such as ``on_train_batch_end``, counting ``self``."""


def is_batch_read_by(hook: str, module: Any) -> bool:
    """Whether the named hook of a LightningModule, or of any callback of its trainer, may read its batch."""
    if _reads_argument(getattr(module, hook), _POSITION_IN_MODULE):
        return True
    return any(_reads_argument(getattr(callback, hook), _POSITION_IN_CALLBACK) for callback in module.trainer.callbacks)


@contextmanager
def noticing_edits(batch: Any, guard: EffectGuard) -> Iterator[None]:
    """Surround a call of the step, and tell the guard if the step adds, removes, replaces or writes to a batch item.

    The guard then stops a call that might be repeated, and makes this batch and all later batches run plainly.
    """
    before = _items_of(batch)
    yield
    if _identities(_items_of(batch)) != _identities(before):
        guard.notice("edits a batch that a hook reads")


def _reads_argument(method: Any, position: int) -> bool:
    code = getattr(inspect.unwrap(method), "__code__", None)
    if code is None or not inspect.ismethod(method):
        return True
    has_own_name = position < code.co_argcount
    names = {code.co_varnames[position]} if has_own_name else set(code.co_varnames[code.co_argcount :])
    for instruction in dis.get_instructions(code):
        if instruction.opcode in (*dis.haslocal, *dis.hasfree):
            used = instruction.argval  # Python 3.13 loads two variables at once
            if names.intersection(used if isinstance(used, tuple) else [used]):
                return True
    return False


def _items_of(batch: Any) -> list[tuple[Any, int]]:
    """Return each item with its number of writes. Holding the items keeps their ids unique."""
    items = []

    def note(item: Any) -> Any:
        counts_writes = isinstance(item, Tensor) and not item.is_inference()
        items.append((item, version_of(item) if counts_writes else 0))
        return item

    with without_modes():
        map_tensors(batch, note, opens=lambda _: True)
    return items


def _identities(items: list[tuple[Any, int]]) -> list[tuple[int, int]]:
    return [(id(item), num_writes) for item, num_writes in items]
