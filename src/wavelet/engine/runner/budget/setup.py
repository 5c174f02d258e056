"""Letting a forward do what it does only at its first call, such as registering hooks or building a table.

A check undoes every change to the model, so each check would see the setup again and keep the batch whole, which may
not fit. A change counts as setup only if a second forward changes nothing more, and if other samples cause the very
same change.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from wavelet._utils._torch.compiler import eager
from wavelet.batch.rows import Rows
from wavelet.decisions.faults import is_own_fault
from wavelet.devices import Device, move
from wavelet.engine.common.options import Options
from wavelet.engine.runner.loss import run_loss
from wavelet.engine.runner.model import Model
from wavelet.model.buffers_and_attributes import Slot
from wavelet.safety.checks.sandbox import DroppedActivations, Sandbox
from wavelet.safety.state.module_changes import ModuleChanges
from wavelet.safety.state.rehearsal import rehearsal
from wavelet.safety.state.saved_state import SavedState
from wavelet.safety.state.snapshot import Snapshot

_SIMPLE = (bool, int, float, str, type(None))


def set_up(model: Model, device: Device, options: Options, rows: Rows) -> bool:
    """If the model's first forward does one-time setup, run a forward and keep its changes. Return whether it does."""
    module = model.module
    others = list(model.others.values())
    # Both sample counts are even, since a loss may need pairs. They differ, so that storing the batch size does not
    # count as setup.
    first_two = list(range(rows.size))[:2]
    last_four = list(range(1, rows.size))[::-1][:4]

    def forward(samples: list[int]) -> None:
        with eager(), model.without_ddp(), Sandbox(module), DroppedActivations(module):
            run_loss(model, options, move(rows.select(samples), None, copy=True))

    def setup_by(samples: list[int], then: list[int]) -> dict[Slot, Any] | None:
        """Return what a forward stores in the model, or None if it changes nothing or the next one changes more."""
        with rehearsal(module, device, options.loss, others) as saved:
            before = _contents(model)
            forward(samples)
            new = {slot: value for slot, value in _contents(model).items() if value is not before.get(slot)}
            has_changed = bool(saved.modules.changed())
            after_first = ModuleChanges(module)
            forward(then)
            return new if has_changed and not after_first.changed() else None

    try:
        setup = setup_by(first_two, then=last_four)
        if not setup or not _are_equal(setup, setup_by(last_four, then=first_two)):
            return False
    except Exception as error:
        if is_own_fault(error):
            raise
        return False  # the check has met the same error, and reports it

    outside = SavedState(device)
    outside.capture_modules(module, others, covers_model=False)
    with outside.modules.watching():
        forward(first_two)
    outside.restore()
    return True


def _contents(model: Model) -> dict[Slot, Any]:
    return Snapshot(model.module.named_modules(), tensors=False).contents()


def _are_equal(first: dict[Slot, Any], second: dict[Slot, Any] | None) -> bool:
    if second is None or first.keys() != second.keys():
        return False
    return all(_is_same(value, second[slot]) for slot, value in first.items())


def _is_same(first: Any, second: Any) -> bool:
    if isinstance(first, Tensor) and isinstance(second, Tensor):
        return not first.requires_grad and torch.equal(first, second)
    return isinstance(first, _SIMPLE) and type(first) is type(second) and first == second
