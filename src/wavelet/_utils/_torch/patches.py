"""The registry of Wavelet's patches to torch.

Each patch is a `Patch` at the top level of its module. It is installed while any thread needs it, and torch is restored
when the last one is done. No other code assigns to anything in torch.
"""

import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

PATCHES: dict[str, Patch] = {}
"""All patches, by their names."""
_Lent = dict[int, tuple[Any, Callable[[], None]]]
_overdue: _Lent = {}
"""The lent values that have ended beneath another replacement, by their ids, each with the function that removes it."""


class Patch:
    """A monkey patch that is installed when the first thread enters `applied`, and removed when the last one leaves.

    Args:
        name: The name under which docs/design.md lists the patch.
        install: A function that makes the replacements, and pushes the callbacks that undo them on the given stack.
    """

    def __init__(self, name: str, install: Callable[[ExitStack], None]) -> None:
        PATCHES[name] = self
        self._install = install
        self._lock = threading.RLock()  # the garbage collector may end a user's context at any point
        self._num_users = 0
        self._undo = ExitStack()

    @property
    def is_installed(self) -> bool:
        """Whether any thread is inside `applied`."""
        return self._num_users > 0

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Surround code that needs the patch. If installing it raises, torch is left as it was."""
        self._begin_use()
        try:
            yield
        finally:
            self._end_use()

    def apply_during_life_of(self, owner: object) -> Callable[[], None]:
        """Keep the patch installed until an object is freed, or until the returned function is called.

        It stays at exit, when the code that would remove it may be gone already.
        """
        self._begin_use()
        end = weakref.finalize(owner, self._end_use)
        end.atexit = False
        return end

    def _begin_use(self) -> None:
        with self._lock:
            if not self._num_users:
                with ExitStack() as stack:
                    self._install(stack)
                    self._undo = stack.pop_all()
            self._num_users += 1

    def _end_use(self) -> None:
        with self._lock:
            self._num_users -= 1
            if not self._num_users:
                self._undo.close()


class NoticingPatch(Patch):
    """A patch that reports calls to the listeners of the thread that makes them."""

    def __init__(self, name: str, install: Callable[[ExitStack], None]) -> None:
        super().__init__(name, install)
        self._local = threading.local()

    @property
    def listeners(self) -> tuple[Callable[..., object], ...]:
        """The listeners of the current thread."""
        return getattr(self._local, "listeners", ())

    def reporting(self, original: Callable[..., Any]) -> Callable[..., Any]:
        """Return a replacement for a function, which first gives the listeners its positional and named arguments."""

        def report_and_call(*args: Any, **kwargs: Any) -> Any:
            for listener in self.listeners:
                listener(args, kwargs)
            return original(*args, **kwargs)

        return report_and_call

    @contextmanager
    def reporting_to(self, listener: Callable[..., object]) -> Iterator[None]:
        """Apply the patch, with one more listener on this thread."""
        outer = self.listeners
        self._local.listeners = (*outer, listener)
        try:
            with self.applied():
                yield
        finally:
            self._local.listeners = outer


def wrap_attribute(stack: ExitStack, owner: Any, name: str, wrap: Callable[[Any], Any]) -> None:
    """Replace an attribute of a module or a class by ``wrap(attribute)`` until ``stack`` closes."""
    original = vars(owner)[name]
    setattr(owner, name, wrap(original))
    stack.callback(setattr, owner, name, original)


def lend_attribute(stack: ExitStack, owner: Any, name: str, value: Any) -> None:
    """Give a class or a module an attribute, which it need not have had, until ``stack`` closes.

    This is for a patch that may end inside other code's replacement of the same attribute. That replacement then stays,
    and its owner may bring ``value`` back, which must do no harm. If that owner has lent it too, both end together.
    """
    undo = partial(setattr, owner, name, vars(owner)[name]) if name in vars(owner) else partial(delattr, owner, name)
    setattr(owner, name, value)
    stack.callback(_take_back, _overdue, owner, name, value, undo)


def _take_back(overdue: _Lent, owner: Any, name: str, value: Any, undo: Callable[[], None]) -> None:
    """This uses no global name: a patch that nobody has ended ends at exit, after Python has cleared the modules."""
    overdue[id(value)] = value, undo
    while (entry := overdue.pop(id(vars(owner).get(name)), None)) is not None:
        entry[1]()
