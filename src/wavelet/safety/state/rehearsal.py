"""Undoes the side effects of the extra loss calls that checks, audits and measurements make, and times those calls."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn

from wavelet._utils._torch.draws import noticing_other_threads
from wavelet._utils._torch.lookups import AwaitsUpdate
from wavelet._utils._torch.parametrizations import without_setting_to_itself
from wavelet._utils.blame import delegate
from wavelet._utils.phases import Phase, in_phase
from wavelet._utils.text.warnings import without_recurring_warnings
from wavelet.devices.device import Device
from wavelet.devices.gradients import give_gradients, take_gradients
from wavelet.model.module_tree import ModuleTree
from wavelet.safety.state.large_data import reporting_writes
from wavelet.safety.state.reach import Reach
from wavelet.safety.state.saved_state import SavedState

_this_thread = threading.local()


@contextmanager
def rehearsal(
    model: nn.Module, device: Device, loss: Any = None, others: Iterable[nn.Module] = (), *, watches: bool = True
) -> Iterator[SavedState]:
    """Set the gradients aside. Afterwards restore them, the random state, the modules and all that ``loss`` reaches.

    The restored modules are the model's, the ``others`` that the loss is known to call, such as a teacher, and, with
    ``watches``, any module that was called inside the context.
    """
    parameters = list(model.parameters())
    for parameter in parameters:
        if isinstance(parameter, AwaitsUpdate):  # the update of the last batch is nothing to undo
            delegate(parameter.drain_engine)
    _this_thread.num_rehearsals = _num_rehearsals() + 1
    with noticing_other_threads():
        saved = SavedState(device)
        saved.capture_objects(loss, model)
        saved.capture_modules(model, others)
        with reporting_writes(saved.loss_state, model), ExitStack() as stack:
            stack.callback(give_gradients, parameters, take_gradients(parameters))  # even if restoring is interrupted
            stack.callback(saved.restore)
            stack.enter_context(without_recurring_warnings())
            stack.enter_context(without_setting_to_itself())
            if watches:
                stack.enter_context(saved.modules.watching())
            yield saved


def _num_rehearsals() -> int:
    return getattr(_this_thread, "num_rehearsals", 0)


class LastSearch:
    """Hands the search of the user's objects from the choice of an attempt to that attempt, so that one serves both.

    Any call of the loss may leave other objects behind. So a `rehearsal` outdates the search, and an attempt takes it.
    """

    def __init__(self) -> None:
        self._reach: Reach | None = None
        self._num_rehearsals = 0

    def search(self, loss: Any, tree: ModuleTree) -> Reach:
        """Return what the engine's loss function reaches."""
        self._reach = self.take() or Reach(loss, tree)
        self._num_rehearsals = _num_rehearsals()
        return self._reach

    def take(self) -> Reach | None:
        """Forget the search, and return it unless it is outdated."""
        reach, self._reach = self._reach, None
        return reach if reach is not None and self._num_rehearsals == _num_rehearsals() else None


class CheckClock:
    """The base class that counts and times an object's checks, audits or measurements.

    Attributes:
        checking: Whether a check, an audit or a measurement is running.
        seconds: The total time of the checks, audits and measurements.
    """

    checking = False
    num_checks = 0
    seconds = 0.0

    @contextmanager
    def timing(self, phase: Phase) -> Iterator[None]:
        """Set ``checking`` inside this context, and add its duration to ``seconds``."""
        started = time.perf_counter()
        self.checking = True
        try:
            with in_phase(phase):
                yield
        finally:
            self.checking = False
            self.seconds += time.perf_counter() - started

    def count(self, num_checks: int = 1, seconds: float = 0.0) -> None:
        """Add checks, and any time that was taken outside of `timing`."""
        self.num_checks += num_checks
        self.seconds += seconds
