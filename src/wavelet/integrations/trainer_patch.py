"""The switch for libraries that build their own Trainer, so that there is no class to replace."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, ClassVar

from transformers import Trainer

from wavelet.integrations.schedule_log import ScheduleLog
from wavelet.integrations.tools import stand_aside
from wavelet.waves.schedules import Schedule

_MIXIN_ATTRIBUTES = ("engine", "last_schedule", "loss_weight")
"""The public names that the mixin adds. It must not hide or overwrite those of a trainer that does not expect it."""


class TrainerPatch:
    """What `patch_trainers` returns. The end of a ``with`` block calls `undo`."""

    _active: ClassVar[TrainerPatch | None] = None

    def __init__(self, mixin: type, options: dict[str, Any]) -> None:
        if TrainerPatch._active is not None:
            TrainerPatch._active.undo()
        self._mixin, self._options = mixin, options
        self._schedule_log = ScheduleLog()
        self._plain_train = Trainer.train

        @functools.wraps(self._plain_train)
        def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            plain_train = functools.partial(self._plain_train, trainer, *args, **kwargs)
            if TrainerPatch._active is not self or isinstance(trainer, mixin):
                return plain_train()
            return self._train_with_mixin(trainer, plain_train)

        Trainer.train = self._patched_train = train
        TrainerPatch._active = self

    @property
    def last_schedule(self) -> Schedule | None:
        """How the last batch of the last patched trainer ran. It is None if Wavelet has not run a batch."""
        return self._schedule_log.last

    def undo(self) -> None:
        """Let later calls of ``train()`` run without Wavelet again."""
        if TrainerPatch._active is self:
            TrainerPatch._active = None
        if Trainer.train is self._patched_train:  # otherwise another library has wrapped it, and it only passes on
            Trainer.train = self._plain_train

    def __enter__(self) -> TrainerPatch:
        return self

    def __exit__(self, *_: object) -> None:
        self.undo()

    def _train_with_mixin(self, trainer: Any, plain_train: Callable[[], Any]) -> Any:
        """The trainer has the mixin only during this call, so nothing of Wavelet's stays on it."""
        self._schedule_log = ScheduleLog()
        if taken := next((name for name in _MIXIN_ATTRIBUTES if hasattr(trainer, name)), None):
            stand_aside(self._options, f"a trainer that has an attribute {taken!r} of its own")
            return plain_train()
        own_class, own_names = type(trainer), set(vars(trainer))
        trainer.__class__ = type(own_class.__name__, (self._mixin, own_class), {})
        trainer._set_up_wavelet(self._options)
        added_names = vars(trainer).keys() - own_names
        try:
            return trainer._train_with_engine(plain_train, self._schedule_log)
        finally:
            trainer.__class__ = own_class
            for name in added_names:
                delattr(trainer, name)
