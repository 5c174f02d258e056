"""Undoes the side effects of the extra loss calls that checks, audits and measurements make, and times those calls."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

from torch import nn

from wavelet._utils._torch.autograd import clear_cached_weights
from wavelet._utils._torch.draws import noticing_other_threads
from wavelet._utils._torch.lookups import AwaitsUpdate
from wavelet._utils._torch.parametrizations import without_setting_to_itself
from wavelet._utils.attributes import replaced_attributes
from wavelet._utils.blame import delegate
from wavelet._utils.phases import Phase, in_phase
from wavelet._utils.text.warnings import without_recurring_warnings
from wavelet.devices.device import Device, RandomState
from wavelet.devices.gradients import give_gradients, take_gradients
from wavelet.safety.state.large_data import reporting_writes
from wavelet.safety.state.loss_state import LossState
from wavelet.safety.state.module_changes import ModuleChanges

_this_thread = threading.local()


class SavedState(NamedTuple):
    """The snapshots that a `rehearsal` restores. They can also tell what has changed so far.

    Args:
        modules: The snapshots of the model and of the other modules that the loss calls.
        loss_state: The snapshot of the variables and objects that the loss function reaches.
    """

    modules: ModuleChanges
    loss_state: LossState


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
    loss_state = LossState(loss, model)
    with noticing_other_threads(), reporting_writes(loss_state, model), loss_state:
        modules = ModuleChanges(model, list(others))
        random_state = RandomState(device)
        gradients = take_gradients(parameters)
        try:
            with (
                replaced_attributes(_this_thread, is_in_rehearsal=True),
                without_recurring_warnings(),
                without_setting_to_itself(),
                modules.watching() if watches else nullcontext(),
            ):
                yield SavedState(modules, loss_state)
        finally:
            modules.restore()
            give_gradients(parameters, gradients)
            random_state.restore()
            clear_cached_weights()


def is_in_rehearsal() -> bool:
    """Whether this thread is inside a `rehearsal`."""
    return getattr(_this_thread, "is_in_rehearsal", False)


class CheckClock:
    """The base class that counts and times an object's checks, audits or measurements.

    Attributes:
        checking: Whether a check, an audit or a measurement is running.
        num_checks: The number of checks or audits so far.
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
