"""The launcher's wrappers for the Trainer of transformers, which make the Trainer and its subclasses use Wavelet.

A wrapper gets the active ``patch``, which holds the engine's options, then the Trainer's original method, and then the
arguments of the call.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from wavelet.integrations.launcher.front_ends import front_end_for
from wavelet.integrations.launcher.wrapping import FrameworkPatch, Wrapper, with_class
from wavelet.integrations.schedule_log import ScheduleLog
from wavelet.integrations.summary import Activity

_METHODS: dict[str, Activity] = {
    "train": "training",
    # A subclass may replace either the next two or the loop that they call.
    "evaluate": "evaluation",
    "predict": "evaluation",
    "evaluation_loop": "evaluation",
}
"""The methods of the Trainer during which it has the mixin, and what their batches count as."""
_RUNNERS = {"training": "_train_with_engine", "evaluation": "_evaluate_with_wavelet"}
"""The mixin's method that runs each activity, given the plain call and a new `ScheduleLog`."""
_MIXIN_ATTRIBUTES = ("engine", "last_schedule", "last_evaluation_schedule", "loss_weight")
"""The public names that the mixin adds. It must not hide or overwrite those of a trainer that does not expect it."""


def trainer_wrappers(mixin: type | None = None) -> list[Wrapper]:
    """Return a wrapper for each of those methods. Without ``mixin``, the first call imports ``WaveletMixin``."""
    return [
        Wrapper("transformers.trainer", f"Trainer.{name}", partial(_call_with_mixin, activity, mixin))
        for name, activity in _METHODS.items()
    ]


def _call_with_mixin(
    activity: Activity,
    mixin: type | None,
    patch: FrameworkPatch,
    plain: Callable[..., Any],
    trainer: Any,
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    plain_call = partial(plain, trainer, *args, **kwargs)
    if hasattr(type(trainer), _RUNNERS[activity]):  # it has the mixin from the script, or from an outer call
        return plain_call()
    schedule_log = ScheduleLog(activity)
    if activity == "training":
        patch.schedule_log = schedule_log
    subclass = _subclass_for(trainer, mixin)
    if isinstance(subclass, str):
        if not patch.is_unedited and activity == "training":
            from wavelet.integrations.tools import stand_aside  # which imports torch and the engine

            stand_aside(patch.options, subclass)
        schedule_log.note_obstacle(subclass, patch.options)
        return plain_call()
    with with_class(trainer, subclass, patch):
        return getattr(trainer, _RUNNERS[activity])(plain_call, schedule_log)


def _subclass_for(trainer: Any, mixin: type | None) -> type | str:
    """Return the trainer's class with the mixin, or else the obstacle to using one."""
    if mixin is None:
        front_end = front_end_for("transformers")
        if isinstance(front_end, str):
            return front_end
        mixin = front_end.WaveletMixin
    if taken := next((name for name in _MIXIN_ATTRIBUTES if hasattr(trainer, name)), None):
        return f"a trainer that has an attribute {taken!r} of its own"
    own_class = type(trainer)
    try:
        # An instance can only get a class with its own layout, which Python takes from the first base.
        same_layout = type(own_class.__name__, (own_class,), {})
        return type(own_class.__name__, (same_layout, mixin, own_class), {})
    except Exception as error:  # of a metaclass, or of ``__init_subclass__``
        return f"a trainer whose class allows no subclass ({error})"
