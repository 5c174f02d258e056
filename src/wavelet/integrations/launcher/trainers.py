"""The launcher's wrappers for the Trainer of transformers, which make the Trainer and its subclasses use Wavelet.

A wrapper gets the active ``patch``, which holds the engine's options, then the Trainer's original method, and then the
arguments of the call.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from wavelet.integrations.launcher.front_ends import front_end_for
from wavelet.integrations.launcher.wrapping import FrameworkPatch, Wrapper, with_class
from wavelet.integrations.schedule_log import ScheduleLog

_EVALUATING = "evaluate", "predict", "evaluation_loop"
"""A subclass may replace either the first two methods or the loop that they call."""
_MIXIN_ATTRIBUTES = ("engine", "last_schedule", "last_evaluation_schedule", "loss_weight")
"""The public names that the mixin adds. It must not hide or overwrite those of a trainer that does not expect it."""


def training_wrapper(mixin: type | None = None) -> Wrapper:
    """Return the wrapper for ``train``. Without ``mixin``, the first call imports ``WaveletMixin``."""
    return Wrapper("transformers.trainer", "Trainer.train", partial(_train, mixin))


def evaluation_wrappers(mixin: type) -> list[Wrapper]:
    """Return those for evaluation outside of ``train``."""
    return [Wrapper("transformers.trainer", f"Trainer.{name}", partial(_evaluate, mixin)) for name in _EVALUATING]


def _train(
    mixin: type | None, patch: FrameworkPatch, plain: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any
) -> Any:
    plain_call = partial(plain, trainer, *args, **kwargs)
    if _has_mixin(trainer):
        return plain_call()
    patch.schedule_log = ScheduleLog()
    subclass = _subclass_for(trainer, mixin)
    if isinstance(subclass, str):
        from wavelet.integrations.tools import report_obstacle  # which imports torch and the engine

        report_obstacle(subclass, patch.options, is_unedited=patch.is_unedited)
        return plain_call()
    with with_class(trainer, subclass, patch):
        return trainer._train_with_engine(plain_call, patch.schedule_log)


def _evaluate(
    mixin: type, patch: FrameworkPatch, plain: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any
) -> Any:
    plain_call = partial(plain, trainer, *args, **kwargs)
    if _has_mixin(trainer) or isinstance(subclass := _subclass_for(trainer, mixin), str):
        return plain_call()
    with with_class(trainer, subclass, patch):
        return trainer._evaluate_with_wavelet(plain_call)


def _has_mixin(trainer: Any) -> bool:
    """It may have the mixin from the script, or from an outer call."""
    return hasattr(type(trainer), "_train_with_engine")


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
