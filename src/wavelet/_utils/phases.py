"""Names the slow phases other than training, so that a program can say what it is waiting for."""

import enum
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager


class Phase(enum.Enum):
    """A slow phase outside training. The values are the names that the command line and its JSON output use."""

    READING = "reading"
    IMPORTING = "importing"
    TOKENIZING = "tokenizing"
    LOADING = "loading"
    BUILDING_KERNELS = "building kernels"
    CHECKING = "checking"  # trying an optimization on a few samples
    MEASURING = "measuring"  # measuring the memory of a step
    VALIDATING = "validating"  # evaluating the model on the validation data


Listener = Callable[[Phase], AbstractContextManager[object]]
_listeners: list[Listener] = []


@contextmanager
def in_phase(phase: Phase) -> Iterator[None]:
    """Mark the enclosed code as ``phase``, and run it inside each listener's context. This is also a decorator."""
    with ExitStack() as stack:
        for listener in _listeners:
            stack.enter_context(listener(phase))
        yield


@contextmanager
def listening(listener: Listener) -> Iterator[None]:
    """While this context is active, run each phase inside the context manager ``listener(phase)``."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)
