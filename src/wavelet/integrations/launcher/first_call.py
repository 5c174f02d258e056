"""Waits for the first call of any module, so that the script imports and configures torch before Wavelet uses it."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import ModuleType
from typing import Any

from wavelet._utils._torch.patches import Patch, lend_attribute
from wavelet.integrations.launcher.imports import watching_imports

_waiting: list[ExitStack] = []
"""Closing one of these runs its action, and ends its need for the patch."""
_lock = threading.RLock()


@contextmanager
def before_first_module_call(action: Callable[[], None]) -> Iterator[None]:
    """Run an action once, just before the program next calls a module outside of compiled code."""
    is_wanted = True
    with ExitStack() as waiting:
        waiting.callback(lambda: action() if is_wanted else None)
        waiting.enter_context(_PATCH.applied())
        _waiting.append(waiting)
        try:
            yield
        finally:
            is_wanted = False
            _waiting.remove(waiting)


def _intercept(stack: ExitStack, torch: ModuleType) -> None:
    original = torch.nn.Module.__call__

    # Torch's profiler reads the variable named ``self`` in each frame of this method, and crashes without one.
    def call_module(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            with _lock:
                for waiting in _waiting:
                    waiting.close()
        return original(self, *args, **kwargs)

    lend_attribute(stack, torch.nn.Module, "__call__", call_module)


def _install(stack: ExitStack) -> None:
    stack.enter_context(watching_imports({"torch": partial(_intercept, stack)}))


_PATCH = Patch("first call", _install)
