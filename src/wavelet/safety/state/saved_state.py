"""Captures what a call of the loss can change, and restores it. Checks, audits and attempts all use this one class."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from wavelet._utils._torch.autograd import clear_cached_weights
from wavelet.devices.device import Device, RandomState
from wavelet.model.buffers_and_attributes import BufferSlots, Slot, write
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state.loss_state import LossState
from wavelet.safety.state.module_changes import ModuleChanges
from wavelet.safety.state.reach import Reach


class SavedState:
    """The state from before a call of the loss. It starts with the random state, and each method adds a part.

    A caller pays only for the parts that it needs. A batch that runs as in the plain loop has counters and buffers,
    which are cheap. A call that may be repeated has the modules, the objects and a log of its writes.

    Attributes:
        modules: The snapshots of the model and of the other modules that the loss calls, after `capture_modules`.
        loss_state: The snapshot of the variables and objects that the loss reaches, after `capture_objects`.
    """

    modules: ModuleChanges
    loss_state: LossState

    def __init__(self, device: Device) -> None:
        self._random_state = RandomState(device)
        self._undo_writes: Callable[[], bool] | None = None
        self._counters: tuple[Callable[[], Mapping[Slot, Any]], Sequence[nn.Module]] | None = None
        self._buffers: tuple[BufferSlots, list[Tensor | None]] | None = None

    def capture_modules(
        self, model: nn.Module | ModuleTree, others: Iterable[nn.Module] = (), *, covers_model: bool = True
    ) -> None:
        """Add the ``others`` that the loss is known to call and, with ``covers_model``, the model's own modules."""
        self.modules = ModuleChanges(model, others, covers_model=covers_model)

    def capture_objects(self, loss: Any, model: nn.Module | ModuleTree, reach: Reach | None = None) -> None:
        """Add all that ``loss`` reaches outside the modules. ``reach`` is a search for it that is still valid."""
        self.loss_state = LossState(loss, model, reach)

    def capture_buffers(self, buffers: BufferSlots, copies: list[Tensor | None]) -> None:
        """Add the model's buffers. ``copies`` has a place for each, and keeps its memory from batch to batch."""
        buffers.save(copies)
        self._buffers = buffers, copies

    def add_counters(self, earlier_values: Callable[[], Mapping[Slot, Any]], modules: Sequence[nn.Module]) -> None:
        """Add plain attributes of ``modules``. ``earlier_values`` returns what they were before the call."""
        self._counters = earlier_values, modules

    def add_write_log(self, undo_writes: Callable[[], bool]) -> None:
        """Add the function that undoes the logged writes to tensors, and returns whether there were any."""
        self._undo_writes = undo_writes

    def restore(self) -> None:
        """Undo the call. Where two parts hold the same thing, the part with the earlier value comes last."""
        if hasattr(self, "modules"):
            self.modules.restore()
            # A module that was first seen during the call may have been written before its snapshot. The log undoes
            # that, but may in turn have later values than the snapshots from the start.
            if self._undo_writes is not None and self._undo_writes():
                self.modules.restore(only_known=True)
            clear_cached_weights()  # a backward may have freed their graphs
        if hasattr(self, "loss_state"):
            self.loss_state.restore()
        self._random_state.restore()
        if self._counters is not None:
            earlier_values, modules = self._counters
            write(earlier_values(), modules)
        if self._buffers is not None:
            buffers, copies = self._buffers
            buffers.load(copies)
