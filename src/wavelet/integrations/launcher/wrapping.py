"""Gives trainers an engine, for ``patch_trainers`` and for a budget of the launcher.

A patch wraps a few functions of the frameworks as their modules are imported. During such a call, the trainer or its
strategy has the class that an edited script would have given it. So a patch also holds for trainers that already exist,
and leaves nothing on them.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self

from wavelet._utils.text.warnings import BudgetWarning, warn
from wavelet.integrations.launcher.imports import watching_imports
from wavelet.integrations.schedule_log import ScheduleLog

if TYPE_CHECKING:
    from wavelet.waves.schedules import Schedule


class Wrapper(NamedTuple):
    """What runs in place of one function of a framework.

    Args:
        module: The name of the module that has the function.
        path: The function's name in that module, such as ``Trainer.train``.
        call: It gets the patch, the framework's own function, and then the arguments of the call.
    """

    module: str
    path: str
    call: Callable[..., Any]


class FrameworkPatch:
    """Replaces functions of a framework with ``wrappers`` until `undo`, which the end of a ``with`` block calls.

    A new patch undoes an earlier patch of its class. Among patches of different classes, the latest handles a trainer.

    Attributes:
        is_unedited: Whether the script was written without Wavelet in mind, so that an obstacle is no error.
        schedule_log: The log of the last training, or None if no trainer has begun one.
    """

    _active: ClassVar[dict[type, FrameworkPatch]] = {}

    def __init__(self, wrappers: Iterable[Wrapper], options: dict[str, Any], *, is_unedited: bool) -> None:
        if earlier := self.active():
            earlier.undo()
        self.options = options
        self.is_unedited = is_unedited
        self.schedule_log: ScheduleLog | None = None
        self._wrappers = list(wrappers)
        self._changes = ExitStack()
        self._active[type(self)] = self
        actions = {wrapper.module: self._wrap_module for wrapper in self._wrappers}
        self._changes.enter_context(watching_imports(actions))

    @classmethod
    def active(cls) -> FrameworkPatch | None:
        """Return the patch of this class that is in force, or None."""
        return cls._active.get(cls)

    @property
    def last_schedule(self) -> Schedule | None:
        """How the last batch of the last patched trainer ran. It is None if Wavelet has not run a batch."""
        return None if self.schedule_log is None else self.schedule_log.last

    def undo(self) -> None:
        """Let later trainings run without Wavelet again."""
        if self.active() is self:
            del self._active[type(self)]
        self._changes.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.undo()

    def _wrap_module(self, module: ModuleType) -> None:
        for wrapper in self._wrappers:
            if wrapper.module == module.__name__:
                self._wrap(module, wrapper)

    def _wrap(self, module: ModuleType, wrapper: Wrapper) -> None:
        class_name, _, name = wrapper.path.rpartition(".")
        owner = getattr(module, class_name, None) if class_name else module
        plain = getattr(owner, name, None)
        if plain is None:  # the launcher then warns of its budget as it does in a loop of the script's own
            return

        @functools.wraps(plain)
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            if self.active() is not self:
                return plain(*args, **kwargs)
            return wrapper.call(self, plain, *args, **kwargs)

        def restore() -> None:
            if getattr(owner, name) is wrapped:  # otherwise another library has wrapped it, and it only passes on
                setattr(owner, name, plain)

        setattr(owner, name, wrapped)
        self._changes.callback(restore)


def warn_of_budget(obstacle: str) -> None:
    """Warn that an unedited script trains without an engine, which only a budget would have given it."""
    warn(f"the budget does not hold, since Wavelet cannot split batches with {obstacle}.", BudgetWarning)


@contextmanager
def with_class(instance: Any, kind: type, patch: FrameworkPatch) -> Iterator[None]:
    """Temporarily give a trainer or a strategy the class ``kind``, with the attributes that its mixin sets up."""
    own_class, own_names = type(instance), set(vars(instance))
    instance.__class__ = kind
    instance._set_up_wavelet(patch.options, is_unedited=patch.is_unedited)
    added_names = vars(instance).keys() - own_names
    try:
        yield
    finally:
        instance.__class__ = own_class
        for name in added_names:
            vars(instance).pop(name, None)
